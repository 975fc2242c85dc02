package impact

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/server/mesh/simulate"
)

// maxIntentions bounds the intentions that are compared for one caller and destination.
const maxIntentions = 1000

// ends are the names by which intentions know the two ends of a call.
type ends struct{ from, to string }

func endsOf(f *identity.Flow) ends {
	from, to := mesh.Ends(f)
	return ends{from, string(to)}
}

// judgeCalls finds the calls that work now, and would fail.
func (a *assessment) judgeCalls(ctx context.Context, calls []identity.Traffic) {
	byEnds := map[ends][]identity.Traffic{}
	for _, t := range calls {
		between := endsOf(&t.Flow)
		byEnds[between] = append(byEnds[between], t)
	}
	for between, traffic := range byEnds {
		if ctx.Err() != nil {
			return
		}
		a.judgeCallsBetween(ctx, between, traffic)
	}
}

func (a *assessment) judgeCallsBetween(ctx context.Context, old ends, traffic []identity.Traffic) {
	current := a.before.IntentionsBetween(old.from, old.to, maxIntentions)
	enforced := intention.NewSet(current)
	traffic = slices.DeleteFunc(traffic, func(t identity.Traffic) bool { // an earlier change has cut it
		query := intention.Query{From: old.from, To: old.to, Port: t.Port}
		return enforced.Decide(query, a.now).Verdict == intention.Denied
	})

	// A workload that loses its ID goes on with the one that it gets instead.
	next, caller, destination := old, a.lossOf(old.from), a.lossOf(old.to)
	for _, l := range []*loss{caller, destination} {
		if l != nil && len(l.instead) == 0 {
			a.cutAll(old, traffic, l.uncertain, l.cause)
			return
		}
	}
	var moved *loss
	if destination != nil {
		next.to, moved = destination.instead[0], destination
		a.cutAll(old, traffic, true, destination.cause+", and the caller may still expect that ID")
	}
	if caller != nil {
		next.from, moved = caller.instead[0], caller
	}

	result := a.simulate(ctx, current, next, traffic)
	for _, f := range slices.Concat(result.Changes, result.Unknown) {
		denied := f.After.Verdict == intention.Denied.String()
		if f.Before.Verdict == intention.Denied.String() || (!denied && f.Why == "") {
			continue
		}

		uncertain, cause := f.Why != "", "the intentions would not allow them"
		if uncertain {
			cause = "the intentions may not allow them (" + f.Why + ")"
		}
		if moved != nil {
			uncertain, cause = uncertain || moved.uncertain, moved.cause+", and with the new ID "+cause
		}
		flow := identity.Flow{Port: f.Port, Method: f.Method, Path: f.Path}
		a.cutAll(old, []identity.Traffic{{Flow: flow, Last: f.Last}}, uncertain, cause)
	}
}

// simulate decides the traffic by its current intentions, and by those that there will be between the new IDs.
func (a *assessment) simulate(ctx context.Context, current []*identity.Intention, next ends,
	traffic []identity.Traffic) simulate.Result {
	// A simulation compares two sets of intentions for the same IDs, so the current ones are given the new IDs too.
	for i, r := range current {
		if !r.From.Matches(next.from) || !r.To.Matches(next.to) {
			renamed := *r
			renamed.From, renamed.To = identity.Pattern(next.from), identity.Pattern(next.to)
			current[i] = &renamed
		}
	}
	for i := range traffic {
		if t := &traffic[i]; t.Kind == identity.TrafficOutside {
			t.To = next.from // the caller's own proxy reports these
		} else {
			t.From, t.To = next.from, next.to
		}
	}

	change := simulate.Change{
		Current: current, Removed: current, Added: a.after.IntentionsBetween(next.from, next.to, maxIntentions),
	}
	result, _ := simulate.Run(ctx, change, traffic, nil, a.now) // it fails only if ctx ends, which Assess reports
	return result
}

func (a *assessment) cutAll(between ends, traffic []identity.Traffic, uncertain bool, cause string) {
	for _, t := range traffic {
		text := fmt.Sprintf("calls from %s to %s", between.from, between.to)
		if t.Port != 0 {
			text += fmt.Sprintf(" on port %d", t.Port)
		}
		if t.Method != "" {
			text += ", such as " + identity.Printable(t.Method+" "+t.Path)
		}
		a.report.add(&cut{
			Kind: kindCall, Id: between.from, Target: between.to, Port: uint32(t.Port), Last: api.TimeToWire(t.Last),
			Uncertain: uncertain, Text: text + ", because " + cause,
		})
	}
}
