// Calls the seven endpoints of the Nodes API for one node, with a generated client, and
// prints each answer as the client's types encode it again.
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"

	api "github.com/GIT_USER_ID/GIT_REPO_ID"
)

func show(answer any, _ *http.Response, err error) {
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(answer)
	}
	if err != nil {
		log.Panic(err)
	}
}

func main() {
	config := api.NewConfiguration()
	config.Servers[0].URL = os.Args[1]
	client, ctx, id := api.NewAPIClient(config), context.Background(), os.Args[2]
	node := client.NodeAPI

	show(client.NodesAPI.NodesList(ctx).Resources(true).Os(true).Execute())
	show(client.NodesAPI.NodesList(ctx).Fields("Name,Holds,Capacity").Execute())
	show(client.NodesAPI.NodesList(ctx).Fields("*").Execute())
	show(node.NodeRead(ctx, id).Execute())
	show(node.NodeAllocations(ctx, id).Execute())
	show(node.NodeEvaluate(ctx, id).Execute())

	var closed api.EligibilitySent
	closed.SetEligibility("ineligible")
	show(node.NodeEligibility(ctx, id).EligibilitySent(closed).Execute())

	var spec api.DrainSpecSent
	spec.SetDeadline(3600e9)
	drain := api.DrainSent{Meta: map[string]string{"by": "Go"}}
	drain.SetDrainSpec(spec)
	show(node.NodeDrain(ctx, id).DrainSent(drain).Execute())
	show(node.NodeRead(ctx, id).Execute())

	show(node.NodePurge(ctx, id).Execute())
}
