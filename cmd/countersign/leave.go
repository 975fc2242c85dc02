package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft"
)

const (
	// leaveTime is how long a member tries to leave the cluster before it ends: the chart gives a pod a minute for all.
	leaveTime = 40 * time.Second
	leaveAsk  = 3 * time.Second // for how many pods there are to be
	// leaveTries bounds those questions: while the API server is away, they delay every end of a member.
	leaveTries = 3
	// leftFile in the data folder says that the member left the cluster: what else is there is of no use to it.
	leftFile = "left"
)

// scale is the part of *kube.Home that says which members there are to be: the pods from first on, and before end.
type scale interface {
	Ordinals(ctx context.Context) (first, end int, err error)
}

// surplus returns which pods the StatefulSet has no place for any more. One that is gone, or is to have no pods at all, is stopped, and not made smaller.
func surplus(ctx context.Context, s scale, statefulSet string) (func(pod string) bool, error) {
	first, end, err := askOrdinals(ctx, s)
	return func(pod string) bool {
		ordinal, ok := kube.Ordinal(statefulSet, pod)
		return ok && first < end && (ordinal < first || ordinal >= end)
	}, err
}

// askOrdinals asks more than once: from 3 members to 1, one lost answer would leave the last one without a majority.
func askOrdinals(ctx context.Context, s scale) (first, end int, err error) {
	for try := 1; ; try++ {
		once, cancel := context.WithTimeout(ctx, leaveAsk)
		first, end, err = s.Ordinals(once)
		cancel()
		if errors.Is(err, identity.ErrNotFound) {
			return 0, 0, nil
		}
		if err == nil || try == leaveTries || !sleepFor(ctx, time.Second) {
			return first, end, err
		}
	}
}

// leave is for when this member has been told to end. A pod that the StatefulSet was made smaller by leaves the cluster first, while the others are there to
// agree: from 3 to 1, two end at once, and the third could decide nothing alone.
func (m *member) leave(ctx context.Context) {
	if !m.c.Kubernetes.Forms() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, leaveTime)
	defer cancel()
	goes, err := surplus(ctx, m.home, m.c.Kubernetes.StatefulSet)
	if err != nil {
		m.log.Info("cannot tell whether this member is to leave the cluster before it ends: it stays a member", "error", err)
	}
	if !goes(m.c.Name) || m.node.Superseded() {
		return
	}
	m.log.Info("the StatefulSet has no place for this member any more: it leaves the cluster")
	for wait := 250 * time.Millisecond; ; wait = min(2*wait, 2*time.Second) {
		err := m.server.Leave(ctx)
		select {
		case <-m.node.Removed(): // an earlier try did it, or an operator
			err = nil
		default:
		}
		if err == nil {
			break
		}
		if errors.Is(err, identity.ErrPrecondition) {
			m.releaseLost(ctx, goes)
		}
		if !sleepFor(ctx, wait) {
			m.log.Error("this member ends without having left the cluster, which counts on its vote: start it again by more replicas, or remove it (countersign cluster remove)", "error", err)
			return
		}
	}
	if err := m.data.left(); err != nil {
		m.log.Warn("cannot note that this member has left: delete its volume before it is to join again", "error", err)
	}
}

// releaseLost takes out the members that go too and were down before they could leave: with their votes, those that stay could decide nothing once this one
// has left.
func (m *member) releaseLost(ctx context.Context, goes func(pod string) bool) {
	all, err := m.node.Health(ctx)
	if err != nil {
		return // the next try asks again
	}
	for _, x := range all {
		if x.Reachable || x.ID == m.c.Name || !goes(x.ID) {
			continue
		}
		if err := m.server.Release(ctx, x.ID); err != nil {
			m.log.Info("cannot take out a member that is down, and that the StatefulSet has no place for: trying again", "member", x.ID, "error", err)
		}
	}
}

// joinsAnew waits until this member learns that it was removed while it was down: by the others after cluster.remove_dead_after, say. On Kubernetes there is
// nobody to empty its folder, so that is done at the next start, for which it ends. One that is removed while it runs stays out until somebody restarts it.
// One that was replaced, by a cluster restored from a backup, keeps what it has: it may be newer than the backup.
func (m *member) joinsAnew(ctx context.Context) error {
	if !m.c.Kubernetes.Forms() {
		return nil
	}
	select {
	case <-ctx.Done():
		return nil
	case <-m.node.Removed():
	}
	if m.node.Superseded() {
		m.log.Error("the cluster was restored from a backup, or recovered, without this member, whose volume has the state of before: if nobody needs that, delete the volume's claim and the pod, and it joins anew",
			"claim", "data-"+m.c.Name)
		return nil
	}
	if m.node.Staleness() != raft.Never {
		return nil
	}
	if err := m.data.left(); err != nil {
		return err
	}
	return fmt.Errorf("%w: this member was removed from the cluster while it was down: it joins anew when it is started again", identity.ErrUnavailable)
}

// left notes that what is in the folder is of no use any more.
func (d *dataDir) left() error {
	return durable.WriteFile(d.file(leftFile), []byte("this member is none of the cluster's any more\n"), 0o600)
}

// forget empties the folder of a member that left, so that it joins anew, but for its audit log and its key-encryption key. The note goes last: a crash on
// the way starts over.
func (d *dataDir) forget() error {
	if _, err := os.Stat(d.file(leftFile)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, name := range []string{"member.json", "raft", "state", "keyring", "member.key", "authorities.json", damagedAuthorities, "issued.json", "clock.json", leftFile} {
		if err := os.RemoveAll(d.file(name)); err != nil {
			return fmt.Errorf("emptying the folder of a member that had left the cluster: %w", err)
		}
	}
	return nil
}
