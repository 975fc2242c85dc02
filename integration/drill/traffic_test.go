//go:build integration

package drill

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// A flow is an application that calls all the time, and prints its results as integration/workload does.
type flow struct {
	name     string
	machines []*machine // its own, and then those that it depends on

	offset    int       // how much of its output has been read
	ok        int       // its own count of successes
	succeeded time.Time // when it last did
	value     string    // what that call returned
	failures  []event   // not yet judged
}

type event struct {
	Time                time.Time
	Event, Error, Value string
	OK                  int
}

func (d *drill) addFlow(name, user, command string, machines ...*machine) {
	machines[0].serve("flow-"+name, user, command)
	d.flows = append(d.flows, &flow{name: name, machines: machines})
}

func (d *drill) flow(name string) *flow {
	f := d.flows[slices.IndexFunc(d.flows, func(f *flow) bool { return f.name == name })]
	f.update()
	return f
}

func (f *flow) update() {
	m := f.machines[0]
	for line := range strings.Lines(m.read("/var/log/drill/flow-" + f.name)[f.offset:]) {
		if !strings.HasSuffix(line, "\n") {
			return
		}
		f.offset += len(line)
		var e event
		m.d.must(json.Unmarshal([]byte(line), &e))
		switch {
		case e.Error != "":
			f.failures, f.ok = append(f.failures, e), e.OK
		case e.Event == "count" && e.OK != f.ok:
			f.succeeded, f.ok, f.value = e.Time, e.OK, e.Value
		}
	}
}

// worksSince returns an error unless the flow's latest call has succeeded, and after that time.
func (f *flow) worksSince(since time.Time) error {
	f.update()
	if n := len(f.failures); n > 0 && f.failures[n-1].Time.After(f.succeeded) {
		return fmt.Errorf("%s fails: %s", f.name, f.failures[n-1].Error)
	}
	if f.succeeded.Before(since) {
		return fmt.Errorf("%s makes no calls", f.name)
	}
	return nil
}

// awaitTraffic waits for a new success of every flow that depends on no absent machine.
func (d *drill) awaitTraffic() error {
	since := time.Now().Add(time.Second) // a count may be of the second before it
	return d.within(patience, func() (err error) {
		for _, f := range d.flows {
			if !overlap(f.machines, d.absent) {
				err = errors.Join(err, f.worksSince(since))
			}
		}
		return err
	})
}

func overlap(a, b []*machine) bool {
	return slices.ContainsFunc(a, func(m *machine) bool { return slices.Contains(b, m) })
}

// checkCalls judges the calls that have failed in this round.
func (d *drill) checkCalls() {
	for _, f := range d.flows {
		f.update()
		if len(f.failures) == 0 {
			continue
		}
		first, last := f.failures[0], f.failures[len(f.failures)-1]
		what := fmt.Sprintf("%d calls of %s failed from %.0fs to %.0fs", len(f.failures), f.name,
			first.Time.Sub(d.began).Seconds(), last.Time.Sub(d.began).Seconds())
		reason := d.allowedCalls(f)
		switch {
		case overlap(f.machines, d.wereAbsent):
			d.note("allowed: %s, because a program that it needs was away", what)
		case reason != "":
			d.note("allowed: %s (%s)", what, reason)
		default:
			d.fault("%s, the first with %s, and the last with %s", what, first.Error, last.Error)
		}
		f.failures = nil
	}
}

// checkValues looks for every acknowledged secret at every member, and for the newest password in its program.
func (d *drill) checkValues() {
	for _, m := range d.members() {
		for name, want := range d.secrets {
			if got, err := m.try("countersign secret get " + name); strings.TrimSpace(got) != want {
				d.fault("%s has lost the value of %s (%v)", m.name, name, err)
			}
		}
	}
	d.awaitPassword("secret")
	if d.plan.has("kube") && !slices.Contains(d.absent, d.machines["kube-1"]) {
		d.awaitPassword("secretsync")
	}
}

func (d *drill) awaitPassword(flow string) {
	d.await(flow+" has the newest password", func() error {
		if d.flow(flow).value != d.secrets[password] {
			return errors.New("it has another")
		}
		return nil
	})
}
