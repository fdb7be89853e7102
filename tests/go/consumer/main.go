// Follows the events of nodes as public consumers do: it takes the last event of every
// entry, and after an error it subscribes again behind that event.
package main

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/hashicorp/nomad/api"
)

func main() {
	config := api.DefaultConfig()
	config.Headers = http.Header{"User-Agent": {"a tool with a name of its own"}}
	client, err := api.NewClient(config)
	if err != nil {
		panic(err)
	}
	for next := uint64(0); ; time.Sleep(50 * time.Millisecond) {
		next = follow(client, next)
	}
}

// follow prints one subscription's entries, and returns the index at which to resume.
func follow(client *api.Client, next uint64) uint64 {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	topics := map[api.Topic][]string{api.TopicNode: {"*"}}
	entries, err := client.EventStream().Stream(ctx, topics, next, nil)
	if err != nil {
		return next
	}
	fmt.Println("subscribed")
	for entry := range entries {
		if entry.Err != nil {
			fmt.Println("error", entry.Err)
			break
		}
		last := entry.Events[len(entry.Events)-1]
		node, err := last.Node()
		if err != nil {
			panic(err)
		}
		fmt.Println(last.Type, node.Name)
		next = last.Index + 1
	}
	return next
}
