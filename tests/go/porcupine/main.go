// Has Porcupine judge whether the history of a storm is linearizable:
//
//	go run . [-timeout 1m] history.jsonl
//
// The last line begins with the verdict: "linearizable", "not linearizable" or "inconclusive".
// Only the first exits with 0. cluster/history.py describes the records of a history.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math"
	"os"
	"sort"
	"time"

	"github.com/anishathalye/porcupine"
)

// A history passes only with this many reads, and as many writes that were stored.
const operationsMin = 300

// The answers, as a history names them.
const (
	done     = "done"     // 200, and for a read also 404
	notFound = "absent"   // 404
	conflict = "draining" // 409, because of a drain or a hold
	failed   = "failed"   // nothing changed
	unknown  = "unknown"  // the write may have been applied, or may still be
)

// operation is one read or write, from its first attempt to its last answer. A read that is not
// stale has named no mode.
type operation struct {
	Type       string `json:"type"`
	Op         string `json:"op"`
	Verb       string `json:"verb"`
	Node       string `json:"node"`
	CalledNs   int64  `json:"called_ns"`
	ReturnedNs int64  `json:"returned_ns"`
	Answer     string `json:"answer"`
	Index      uint64 `json:"index"`
	Seen       string `json:"seen"`
	IsStale    bool   `json:"is_stale"`
}

// isJudged says whether the operation needs a place in the order.
func (op operation) isJudged() bool {
	switch {
	case op.Answer == failed:
		// If a failed write was applied all the same, no operation explains its effect.
		return false
	case op.Verb == "read":
		return !op.IsStale && op.Node != "" && op.Answer != unknown
	case op.Verb == "ready" || op.Verb == "down":
		// The leader answers a heartbeat that changes nothing from its replica: a stale read.
		return op.Answer != done || op.Index > 0
	default:
		return true
	}
}

// readHistory returns the operations to judge.
func readHistory(path string) ([]operation, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	var operations []operation
	for records := json.NewDecoder(file); records.More(); {
		op := operation{Answer: unknown} // a record leaves out its defaults
		if err := records.Decode(&op); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		if op.Type == "watch" { // a blocking query is a read like any other
			op.Type, op.Verb = "operation", "read"
		}
		if op.Type != "operation" || !op.isJudged() {
			continue
		}
		if op.Answer == unknown {
			// The write may take effect at any later time. After all other operations is as
			// good as never.
			op.ReturnedNs = math.MaxInt64
		}
		operations = append(operations, op)
	}
	return operations, nil
}

// checkNode judges the operations on one node. If no order explains them, it prints the first
// operation that the longest possible order lacks.
func checkNode(operations []operation, timeout time.Duration) porcupine.CheckResult {
	sort.SliceStable(operations, func(i, j int) bool {
		return operations[i].ReturnedNs < operations[j].ReturnedNs
	})
	history := make([]porcupine.Operation, len(operations))
	for i, op := range operations {
		history[i] = porcupine.Operation{Input: op, Call: op.CalledNs, Return: op.ReturnedNs}
	}
	result, found := porcupine.CheckOperationsVerbose(model.ToModel(), history, timeout)
	if result != porcupine.Illegal {
		return result
	}
	explainedCount := 0
	for _, order := range found.PartialLinearizations()[0] {
		isInOrder := map[int]bool{}
		for _, i := range order {
			isInOrder[i] = true
		}
		count := 0
		for isInOrder[count] {
			count++
		}
		if count > explainedCount {
			explainedCount = count
		}
	}
	fmt.Printf("no order explains %+v\n", operations[explainedCount])
	return result
}

func main() {
	timeout := flag.Duration("timeout", time.Minute, "how long to search, for each node")
	flag.Parse()
	log.SetFlags(0)
	if flag.NArg() != 1 {
		log.Fatal("usage: go run . [-timeout 1m] history.jsonl")
	}
	operations, err := readHistory(flag.Arg(0))
	if err != nil {
		log.Fatal(err)
	}

	byNode := map[string][]operation{}
	var reads, stored, unknowns int
	for _, op := range operations {
		byNode[op.Node] = append(byNode[op.Node], op)
		switch {
		case op.Verb == "read":
			reads++
		case op.Answer == unknown:
			unknowns++
		case op.Index > 0:
			stored++
		}
	}
	fmt.Printf("%d operations on %d nodes, with %d reads, %d stored writes, %d unknown outcomes\n",
		len(operations), len(byNode), reads, stored, unknowns)

	// A history is linearizable if each node's part of it is.
	nodes := map[porcupine.CheckResult]int{}
	for _, ofNode := range byNode {
		nodes[checkNode(ofNode, *timeout)]++
	}
	switch {
	case nodes[porcupine.Illegal] > 0:
		fmt.Printf("not linearizable: %d of the nodes\n", nodes[porcupine.Illegal])
	case nodes[porcupine.Unknown] > 0:
		fmt.Printf("inconclusive: the search timed out for %d of the nodes\n", nodes[porcupine.Unknown])
	case reads < operationsMin || stored < operationsMin:
		fmt.Printf("inconclusive: fewer than %d reads or stored writes\n", operationsMin)
	default:
		fmt.Println("linearizable")
		return
	}
	os.Exit(1)
}
