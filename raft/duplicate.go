package raft

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/internal/durable"
)

const (
	// incumbentWait is how long the process that the cluster works with has to answer, when another has its ID.
	incumbentWait = healthWait / 2
	// duplicateFor is how long a second process is reported. It outlasts the pauses of a service manager that keeps
	// starting it.
	duplicateFor = 10 * time.Minute
)

var errDuplicate = errors.New("two processes are running as the same member")

// duplicate says that two processes ran as one member, because its folder was copied.
type duplicate struct {
	ID      string    `json:"id"`
	Kept    string    `json:"kept"`    // the address of the one that the cluster works with
	Stopped string    `json:"stopped"` // and of the one that was told to stop
	At      time.Time `json:"at"`
}

// duplicates keeps a second process from voting and acknowledging under a member's ID. DESIGN.md has the argument.
type duplicates struct {
	n *Node

	mu        sync.Mutex
	processes map[string]string    // by member, the process that answered last
	found     map[string]duplicate // by member
}

func (d *duplicates) init(n *Node) {
	d.n, d.processes, d.found = n, map[string]string{}, map[string]duplicate{}
}

// process tells two processes of one member apart. Without an Instance, only their addresses differ.
func (st status) process() string { return st.Address + " " + st.Instance }

func (n *Node) member(id string) (Member, bool) {
	members := n.Members()
	if i := slices.IndexFunc(members, func(m Member) bool { return m.ID == id }); i >= 0 {
		return members[i], true
	}
	return Member{}, false
}

// check is called with the status in a member's request. If the cluster works with another process of that member, it
// returns that one's address. The leader judges the followers, and they judge the leader.
func (d *duplicates) check(ctx context.Context, asker status) (incumbent string) {
	n, term := d.n, d.n.raft.CurrentTerm()
	leader, leaderAddress := n.Leader()
	m, isMember := n.member(asker.ID)
	judges := leader == n.cfg.ID || leader == asker.ID && asker.Contact != 0
	d.mu.Lock()
	known := d.processes[asker.ID] == asker.process()
	d.mu.Unlock()
	if known || !judges || !isMember || asker.Checking || eraOf(asker.LastTerm) != eraOf(term) {
		return ""
	}
	own := n.status()
	own.Checking = true
	payload, err := own.marshal()
	if err != nil {
		return ""
	}
	wait, cancel := context.WithTimeout(ctx, incumbentWait)
	defer cancel()
	var a answer
	if req := (request{kindStatus, payload}); leader == asker.ID {
		a, err = n.out.ask(wait, wait, peerAddress{leader, leaderAddress}, req)
	} else {
		a, err = n.askMember(wait, m, req)
	}
	st, bad := parseStatus(a.result)
	if err != nil || bad != nil || st.ID != asker.ID || st.Stopping || st.process() == asker.process() {
		return "" // it was restarted or moved
	}
	if leader == asker.ID && st.Contact != 0 || leader == n.cfg.ID && !n.confirmTerm(ctx, term) {
		return "" // another leader may have chosen the other process
	}
	d.record(duplicate{ID: asker.ID, Kept: st.Address, Stopped: asker.Address, At: time.Now().Round(0)})
	return st.Address
}

// answered takes the status in a member's answer, and stops this node if it is told to.
func (d *duplicates) answered(st status) {
	n := d.n
	if _, ok := n.member(st.ID); !ok {
		return // a hint may lead to another cluster
	}
	d.mu.Lock()
	d.processes[st.ID] = st.process()
	d.mu.Unlock()
	d.learn(st)
	if st.Incumbent != "" {
		n.fail(durable.Fence(n.cfg.Dir, fmt.Errorf(
			"%w: member %q is already running at %s (reported by %s). The directory %s is a copy of its data",
			errDuplicate, n.cfg.ID, st.Incumbent, st.ID, n.cfg.Dir)))
	}
}

// learn takes over the findings in another member's status, so that every member can report them.
func (d *duplicates) learn(st status) {
	for _, x := range st.Duplicates {
		if _, ok := d.n.member(x.ID); ok && validAddress(x.Kept, x.Stopped) {
			d.record(x)
		}
	}
}

func (d *duplicates) record(x duplicate) {
	d.mu.Lock()
	defer d.mu.Unlock()
	former, had := d.found[x.ID]
	if x.expired() || had && !x.At.After(former.At) {
		return
	}
	d.found[x.ID] = x
	if !had || former.Stopped != x.Stopped {
		d.n.log.Error("two processes ran as the same member, and the second was told to stop; disable one of them",
			"member", x.ID, "kept", x.Kept, "stopped", x.Stopped)
	}
}

func (x duplicate) expired() bool { return time.Since(x.At).Abs() > duplicateFor }

// recent returns the findings that have not expired, by ID.
func (d *duplicates) recent() []duplicate {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.found, func(_ string, x duplicate) bool { return x.expired() })
	return slices.SortedFunc(maps.Values(d.found), func(a, b duplicate) int { return strings.Compare(a.ID, b.ID) })
}

// Duplicates describes, by ID, the members that ran in two processes at once within the last ten minutes. The second
// process is told to stop: its Run returns an error, and so does each later Open of its folder.
func (n *Node) Duplicates() map[string]string {
	out := map[string]string{}
	for _, x := range n.duplicates.recent() {
		out[x.ID] = fmt.Sprintf("two processes ran as this member at %s, one with a copy of the other's data "+
			"directory. The cluster kept the process at %s, and told the process at %s to stop",
			x.At.UTC().Format(time.RFC3339), x.Kept, x.Stopped)
	}
	return out
}
