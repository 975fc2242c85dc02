package status

import (
	"slices"

	"countersign.io/countersign/api"
	"countersign.io/countersign/mesh"
)

// This file gives the verdicts: one for each step, and the namespace's own for taking both at once.

func (x *index) judge(n *Namespace, in *Input, strays []string) {
	first, second := &n.Steps.MutualTLS, &n.Steps.Egress
	n.Verdict = n.Mode
	if n.Mode == Off {
		first.Verdict, second.Verdict = Off, Off
		n.exempt = x.isExempt(n.Cluster, n.Name)
		if !n.exempt {
			n.Command, first.Obstacles = labelCommand(n.Name, mesh.Permissive), obstacles(x.otherMeshFindings(n))
			x.allowNamespace(n, n.Name)
		}
		return
	}

	strict, restricted := n.Mode == mesh.Strict, n.Egress == Restricted
	inside := slices.Concat(x.otherMeshFindings(n), x.podFindings(n), x.needFindings(n),
		x.plainFindings(n, unsettled(n.Plain, strict)))
	denied := slices.DeleteFunc(unsettled(n.Outside, strict), func(c *Call) bool { return !x.deniesAnyEgress(c) })
	n.Obstacles = obstacles(inside, x.outsideFindings(n, unsettled(n.Outside, strict)))
	second.Obstacles = obstacles(x.outsideFindings(n, unsettled(n.Outside, restricted)))
	first.Verdict, second.Verdict = Done, Done
	if restricted {
		first.Obstacles = obstacles(inside)
		if slices.ContainsFunc(n.Outside, func(c *Call) bool { return c.Denied }) { // The caller may have been a Job.
			n.Notes = append(n.Notes, x.jobNotes(n)...)
		}
		return
	}

	ofRecords, ofEgress := recordDoubts(n, in, strays), x.egressDoubts(n)
	first.Obstacles = obstacles(inside, x.outsideFindings(n, denied))
	second.Doubts = slices.Concat(ofRecords, ofEgress)
	second.Verdict = verdictOf(second.Obstacles, second.Doubts)
	n.Notes = append(n.Notes, x.jobNotes(n)...)
	if strict {
		if second.Verdict == Ready {
			second.Command = labelsCommand(n.Name, mesh.EgressLabel+"-")
		}
		return
	}

	ofCallers := slices.Concat(callbackDoubts(n), x.needDoubts(n), x.plainDoubts(n))
	n.Notes = slices.Concat(n.Notes, x.needNotes(n), x.leftovers(n))
	first.Doubts = slices.Concat(ofRecords, ofCallers)
	first.Verdict = verdictOf(first.Obstacles, first.Doubts)
	if first.Verdict == Ready {
		first.Command = labelsCommand(n.Name,
			mesh.Label+"="+mesh.Strict+" "+mesh.EgressLabel+"="+mesh.Permissive+" --overwrite")
	}

	n.Doubts = slices.Concat(ofRecords, ofEgress, ofCallers)
	n.Verdict = verdictOf(n.Obstacles, n.Doubts)
	if n.Verdict == Ready {
		n.Command = labelCommand(n.Name, mesh.Strict)
	}
}

func verdictOf(obstacles []Obstacle, doubts []string) string {
	switch {
	case len(obstacles) > 0:
		return Blocked
	case len(doubts) > 0:
		return Unknown
	}
	return Ready
}

// unsettled returns the calls that a step denies. Once the step is taken, what was let through before is history.
func unsettled(calls []*Call, taken bool) []*Call {
	return slices.DeleteFunc(slices.Clone(calls), func(c *Call) bool {
		blocks := c.Denied || (c.StrictDenies && !taken)
		return c.Settled != "" || !blocks
	})
}

// recordDoubts says why the records may not show every obstacle to either step.
func recordDoubts(n *Namespace, in *Input, strays []string) (out []string) {
	if n.RecordsSince.IsZero() {
		out = append(out, doubtOfNoRecords)
	} else if in.Now.Sub(n.RecordsSince) < recordDelay {
		out = append(out, doubtOfYoungRecords)
	}
	if in.Since < openReportTime {
		out = append(out, doubtOfShortWindow)
	}
	if _, missing := readGaps(in.Gaps); missing {
		out = append(out, doubtOfGaps)
	}
	return append(out, about(strays, doubtOfStrays)...)
}

func callbackDoubts(n *Namespace) (out []string) {
	for _, c := range n.listed.Callbacks {
		if c.Workload == "" {
			out = append(out, doubtOfCallback(c.Service, c.Purpose))
		}
	}
	return out
}

func (x *index) egressDoubts(n *Namespace) (out []string) {
	if i := slices.IndexFunc(n.Outside, func(c *Call) bool { return c.unsure }); i >= 0 {
		out = append(out, doubtOfOutcome(n.Outside[i].From))
	}

	var unrecorded []string
	for _, w := range slices.Concat(n.listed.Workloads, n.listed.Finished) {
		if w.Joining > 0 && w.Joining == w.Pods && x.ranInWindow(w) {
			unrecorded = append(unrecorded, n.Name+"/"+w.Name)
		}
	}
	return append(out, about(unrecorded, doubtOfUnrecorded)...)
}

// jobNotes says which Jobs the verdicts do not cover. These are no doubts, because a member's restart would otherwise
// hold up every namespace for a day, and a deleted Job its own namespace for good.
func (x *index) jobNotes(n *Namespace) (out []string) {
	if since := api.TimeFromWire(n.listed.JobsSince); since.IsZero() || since.After(x.windowStart) {
		out = append(out, noteOfForgottenJobs(since, x.now))
	}

	var earlier []string
	for _, w := range n.listed.Finished {
		if !x.ranInWindow(w) {
			earlier = append(earlier, n.Name+"/"+w.Name)
		}
	}
	return append(out, about(earlier, noteOfEarlierJobs)...)
}
