// The model of one node, written from docs/reference/http.md ("Writes to a node", "Writing",
// "Blocking queries" and "Consistency").
//
// It is a second opinion only as long as it owes nothing to cluster/checkers. If it rejects a
// good storm, ask a real server, mend the page, and then the model.

package main

import (
	"fmt"

	"github.com/anishathalye/porcupine"
)

// node is what a history records of a node. The zero value is a node that does not exist.
type node struct {
	exists     bool
	down       bool
	ineligible bool
	draining   bool
	held       bool // by "lab", the only owner that a storm's clients use
	keptClosed bool // by the further hold "eligibility"
}

// String returns the node as a read's "seen" has it.
func (n node) String() string {
	if !n.exists {
		return "absent"
	}
	text := "ready"
	if n.down {
		text = "down"
	}
	if n.ineligible {
		text += " ineligible"
	} else {
		text += " eligible"
	}
	if n.keptClosed {
		text += " held by eligibility,lab"
	} else if n.held {
		text += " held by lab"
	}
	if n.draining {
		text += " draining"
	}
	return text
}

// write returns the node after a write, the answer, and whether the answer has an index above 0.
func write(before node, verb string) (after node, answer string, hasIndex bool) {
	if !before.exists && verb != "register" {
		return before, notFound, false
	}
	after = before
	switch verb {
	case "register": // always with the status "ready"
		after.exists, after.down = true, false
		hasIndex = true
	case "ready", "down":
		after.down = verb == "down"
	case "event":
		hasIndex = true
	case "open":
		if before.held || before.draining {
			return before, conflict, false
		}
		after.ineligible = false
	case "close":
		after.ineligible, after.keptClosed = true, before.held
	case "drain":
		after.ineligible, after.keptClosed, after.draining = true, before.held, true
		hasIndex = true
	case "cancel drain":
		after.draining = false
		hasIndex = true
	case "undrain":
		if before.held {
			return before, conflict, false
		}
		after.ineligible, after.draining = false, false
		hasIndex = true
	case "hold":
		if !before.held {
			after.held, after.ineligible, after.keptClosed = true, true, before.ineligible
		}
		hasIndex = true
	case "release":
		if before.held {
			after.held, after.ineligible, after.keptClosed = false, before.keptClosed, false
		}
	case "purge":
		if before.held {
			return before, conflict, false
		}
		after = node{}
	default:
		panic(fmt.Sprintf("the model has no write %q", verb))
	}
	return after, done, hasIndex || after != before
}

// state is a node, and the lowest index that a read of the node may now have.
type state struct {
	node     node
	indexMin uint64
}

// changedTo returns the state after a change whose index no client has learned.
func (s state) changedTo(after node) state {
	if after == s.node {
		return s
	}
	return state{after, s.indexMin + 1}
}

// unasked returns s, and each state to which the servers may go from s by themselves.
func unasked(s state) []state {
	states := []state{s}
	if s.node.draining {
		drained := s.node
		drained.draining = false
		states = append(states, s.changedTo(drained))
	}
	if s.node.exists && !s.node.down {
		for _, alive := range states {
			silent := alive.node
			silent.down = true
			states = append(states, alive.changedTo(silent))
		}
	}
	return states
}

// step returns the state after an operation, and whether the operation can have had its answer.
func step(s state, op operation) (state, bool) {
	if op.Verb == "read" {
		return state{s.node, op.Index}, op.Seen == s.node.String() && op.Index >= s.indexMin
	}
	after, answer, hasIndex := write(s.node, op.Verb)
	switch {
	case op.Answer == unknown:
		return s.changedTo(after), true
	case hasIndex:
		return state{after, op.Index}, op.Answer == answer && op.Index > s.indexMin
	default:
		return s, op.Answer == answer && op.Index == 0
	}
}

var model = porcupine.NondeterministicModel{
	Init: func() []any { return []any{state{}} },
	Step: func(before, op, _ any) (states []any) {
		for _, s := range unasked(before.(state)) {
			if after, isPossible := step(s, op.(operation)); isPossible {
				states = append(states, after)
			}
		}
		return states
	},
}
