package main

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
)

// linearWithin is by how much a cost per workload may exceed that of the size before and still count as linear. Runs of
// one size differ by about as much.
const linearWithin = 1.25

// stepRow is a line of the day's table.
type stepRow struct{ key, what string }

func stepRows() []stepRow {
	return []stepRow{
		{"create", "one entry per workload is created"},
		{"start", "all agents start at once"},
		{"member", "the leader is lost, and returns"},
		{"change", "every entry changes, and every SVID follows"},
		{"restart", "each member is killed and restarted"},
		{"taint", "emergency taint, until the old root is gone"},
		{"rotate", "root rotation, until the new root signs"},
		{"drain", "every SVID is renewed under the new root"},
		{"revoke", "the old root is removed"},
		{"steady", "steady state: every SVID is renewed"},
	}
}

// perWorkload is a step's cost to the members for each workload, in signatures.
func (o *outcome) perWorkload(s *step) float64 {
	return us(s.members) / float64(o.workloads) / s.signature
}

// perRenewal is the members' CPU time for one renewal in the steady state, with all else that they do meanwhile.
func (o *outcome) perRenewal() time.Duration {
	s := o.step("steady")
	return time.Duration(float64(s.members) / max(s.signed, 1))
}

// renewalSigs is perRenewal in signatures.
func (o *outcome) renewalSigs() float64 { return us(o.perRenewal()) / o.step("steady").signature }

func (s *step) cores() float64 { return s.members.Seconds() / s.took.Seconds() }

func mib(x float64) string {
	if x >= 1024 {
		return figure(x/1024) + " GiB"
	}
	return figure(x) + " MiB"
}

// peakOf shows the highest sample of a process's own memory, and the high-water mark of its resident set.
func peakOf(m gauge.Memory) string { return fmt.Sprintf("%s (%s resident)", mib(m.Anon), mib(m.Peak)) }

func tableRow(w io.Writer, cells ...string) { fmt.Fprintf(w, "| %s |\n", strings.Join(cells, " | ")) }

func tableHead(w io.Writer, cells ...string) {
	tableRow(w, cells...)
	tableRow(w, slices.Repeat([]string{"---"}, len(cells))...)
}

// scaleReport returns the day's measurements and the sizing table. The first day has succeeded, and only the last
// may have failed. noLimit is the reason if the members had no memory limit.
func scaleReport(days []*outcome, audit auditCost, noLimit string, m machine) []pagePart {
	whole := slices.DeleteFunc(slices.Clone(days), func(o *outcome) bool { return o.err != nil })
	largest := figure(float64(whole[len(whole)-1].workloads))

	w := new(strings.Builder)
	fmt.Fprintln(w, m.measuredOn())
	if noLimit != "" {
		fmt.Fprintf(w, "**The members had no memory limit**, because %s.\n\n", noLimit)
	} else {
		fmt.Fprintf(w, "Each member ran in its own cgroup with a **memory limit of %s** and no swap.\n\n",
			mib(days[0].limit))
	}
	dayTable(w, whole, m.cores)
	fmt.Fprintf(w, "**Nothing was lost** up to %s workloads.\n", largest)
	for _, o := range days {
		size := figure(float64(o.workloads))
		if o.err != nil {
			fmt.Fprintf(w, "\n**%s workloads FAILED**: %s. A member's peak was %s", size, firstLine(o.err.Error()),
				peakOf(o.peak))
			if o.limit > 0 {
				fmt.Fprintf(w, ", and its cgroup's %s. OOM kills: %d", mib(o.cgroupPeak), o.oomKills)
			}
			fmt.Fprintln(w, ".")
		}
		for _, n := range o.notes {
			fmt.Fprintf(w, "\nAt %s workloads: %s.\n", size, n)
		}
	}
	fmt.Fprintf(w, "\nIn the sizing table, memory and state are measured.\nCores are computed from the costs at %s "+
		"workloads, and the audit log from %s bytes per renewal with compression.\n", largest, figure(audit.compressed))

	var guide strings.Builder
	sizing(&guide, whole, audit)
	return []pagePart{{pageFile, dayPart, w.String()}, {sizingFile, sizingPart, guide.String()}}
}

// dayTable shows each step at each size, and whether its cost grows more than the workloads.
func dayTable(w io.Writer, days []*outcome, cores int) {
	fmt.Fprint(w, "A step shows its time, and the CPU of all three members per workload in P-256 signatures (sig). "+
		"An asterisk means that\nthe simulated agents set the pace, so real ones would be done sooner. "+
		"Growth compares the cost per workload with\nthe size before: 1 is linear.\n\n")
	head := []string{""}
	for _, o := range days {
		head = append(head, fmt.Sprintf("%s workloads, %s agents", figure(float64(o.workloads)),
			figure(float64(o.agents))))
	}
	tableHead(w, append(head, "growth")...)
	var costlier []string
	// A row's cost is per workload; zero: the row has no growth.
	row := func(what string, cell func(*outcome) (text string, cost float64)) {
		cells, before := []string{what}, 0.0
		var growth []string
		for _, o := range days {
			text, cost := cell(o)
			if cells = append(cells, text); before > 0 {
				growth = append(growth, fmt.Sprintf("%.2f", cost/before))
			}
			if before > 0 && cost > linearWithin*before {
				size := figure(float64(o.workloads))
				costlier = append(costlier, fmt.Sprintf("%s (%.2f at %s)", what, cost/before, size))
			}
			before = cost
		}
		tableRow(w, append(cells, strings.Join(growth, ", "))...)
	}
	for _, r := range stepRows() {
		row(r.what, func(o *outcome) (string, float64) {
			s, mark := o.step(r.key), ""
			if s.generatorBound(cores) {
				mark = `\*`
			}
			cost := o.perWorkload(s)
			return fmt.Sprintf("%s s%s; %s sig", figure(s.took.Seconds()), mark, figure(cost)), cost
		})
	}
	row("**members' CPU per renewal**, all overhead included", func(o *outcome) (string, float64) {
		return figure(o.renewalSigs()) + " sig", 0
	})
	row("at rest: cores of all members", func(o *outcome) (string, float64) {
		s := o.step("rest")
		return figure(s.cores()), s.cores() / s.signature / float64(o.workloads)
	})
	row("a member's memory at rest", func(o *outcome) (string, float64) {
		return fmt.Sprintf("%s (%s resident)", mib(o.rest.Anon), mib(o.rest.RSS)), 0
	})
	row("**a member's peak memory**", func(o *outcome) (string, float64) {
		return peakOf(o.peak), o.peak.Anon / float64(o.workloads)
	})
	if days[0].limit > 0 {
		row("its cgroup's peak, with the page cache; OOM kills", func(o *outcome) (string, float64) {
			if o.cgroupPeak == 0 {
				return fmt.Sprintf("unknown; %d", o.oomKills), 0
			}
			return fmt.Sprintf("%s; %d", mib(o.cgroupPeak), o.oomKills), 0
		})
	}
	row("slowest write of an audit log", func(o *outcome) (string, float64) { return atMost(o.slowestAudit), 0 })
	row("audit log per SVID, before compression", func(o *outcome) (string, float64) {
		return figure(o.auditBytes/o.svids) + " bytes", o.auditBytes / o.svids
	})
	row("connections per agent at the start", func(o *outcome) (string, float64) {
		return fmt.Sprintf("%.1f", float64(o.step("start").dials)/float64(o.agents)), 0
	})
	row("elections without a lost leader", func(o *outcome) (string, float64) { return fmt.Sprint(o.elections), 0 })
	row("CPU taken by other programs", func(o *outcome) (string, float64) {
		var others, all time.Duration
		for _, s := range o.steps {
			others, all = others+s.machine-s.members-s.own, all+s.took*time.Duration(cores)
		}
		return fmt.Sprintf("%.0f %%", max(0, 100*float64(others)/float64(all))), 0
	})
	switch {
	case len(days) < 2:
		fmt.Fprintln(w, "\nOne size shows no growth.")
	case len(costlier) == 0:
		fmt.Fprintf(w, "\n**No cost per workload rises with the fleet**: no growth is above %v.\n", linearWithin)
	default:
		fmt.Fprintf(w, "\n**These cost more per workload in a larger fleet**, with a growth above %v: %s.\n",
			linearWithin, strings.Join(costlier, "; "))
	}
}

// roundedCores rounds up to a tenth of a core, or to whole cores from ten on.
func roundedCores(cores float64) string {
	if cores >= 10 {
		return figure(math.Ceil(cores))
	}
	return fmt.Sprintf("%.1f", max(1, math.Ceil(cores*10))/10)
}

// sizing computes what one of three members needs, at the sizes that were run and at larger ones.
func sizing(w io.Writer, days []*outcome, audit auditCost) {
	top := days[len(days)-1]
	fmt.Fprintf(w, "The figures are for **each of three members**, so that two can carry the fleet, "+
		"and for SVIDs of one hour.\nThe cores are those of a machine where a P-256 signature takes %.0f us, "+
		"and those for a start include the steady load.\n"+
		"The audit log is compressed; plain files need %.1f times as much.\n\n",
		top.step("steady").signature, audit.plain/audit.compressed)
	tableHead(w, "workloads", "cores, steady", "cores to start all in a minute", "peak memory", "disk for state",
		"audit log for 90 days")

	// Small fleets differ by less than the noise of a measurement, so no row may fall below the one before it.
	var steadyCores, startCores float64
	row := func(name string, workloads int, rest, memory, disk float64) {
		share, renewals := float64(workloads)/float64(top.workloads), float64(workloads)/(time.Hour/2).Seconds()
		steady := (rest + renewals*top.perRenewal().Seconds()) / 2
		// The guide uses these as the CPU request and limit. A small fleet's start alone costs less than the request.
		start := steady + top.step("start").members.Seconds()*share/60/2
		steadyCores, startCores = max(steadyCores, steady), max(startCores, start)
		tableRow(w, name, roundedCores(steadyCores), roundedCores(startCores), mib(memory), mib(disk),
			mib(renewals*90*86400*audit.compressed/3/(1<<20)))
	}
	for _, o := range days {
		row(figure(float64(o.workloads)), o.workloads, o.step("rest").cores(), o.peak.Anon, o.stateDisk)
	}
	for _, n := range []int{100_000, 1_000_000} {
		if share := float64(n) / float64(top.workloads); share > 1 {
			row(figure(float64(n))+" (extrapolated)", n, top.step("rest").cores()*share, top.peak.Anon*share,
				top.stateDisk*share)
		}
	}
}
