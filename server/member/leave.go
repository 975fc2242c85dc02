package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft"
)

const (
	// leaveTimeout is how long a member tries to leave the cluster at shutdown. The chart gives a pod a minute to
	// terminate.
	leaveTimeout = 40 * time.Second
	scaleTimeout = 3 * time.Second // for reading the number of replicas
	// scaleTries bounds those reads, because they delay every shutdown while the API server is down.
	scaleTries = 3
)

// scale is the part of *kube.Home that returns the desired range of pod ordinals; end is exclusive.
type scale interface {
	Ordinals(ctx context.Context) (first, end int, err error)
}

// surplus returns which pods the StatefulSet was scaled down by. A StatefulSet that is deleted or scaled to zero counts
// as stopped, and has no surplus.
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
		once, cancel := context.WithTimeout(ctx, scaleTimeout)
		first, end, err = s.Ordinals(once)
		cancel()
		if errors.Is(err, identity.ErrNotFound) {
			return 0, 0, nil
		}
		if err == nil || try == scaleTries || !retry.Sleep(ctx, time.Second) {
			return first, end, err
		}
	}
}

// leave runs at shutdown. A surplus pod leaves the cluster first, while the others are there to agree: from 3 to 1, two
// pods end at once, and the third alone has no quorum.
func (m *member) leave(ctx context.Context) {
	if !m.c.Kubernetes.Forms() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	isSurplus, err := surplus(ctx, m.home, m.c.Kubernetes.StatefulSet)
	if err != nil {
		m.log.Info("cannot tell whether the StatefulSet was scaled down; stopping without leaving the cluster",
			"error", err)
	}
	if !isSurplus(m.c.Name) || m.node.Superseded() {
		return
	}
	m.log.Info("leaving the cluster, because the StatefulSet was scaled down")
	backoff := retry.Backoff{Min: 250 * time.Millisecond, Max: 2 * time.Second}
	for {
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
			m.removeUnreachable(ctx, isSurplus)
		}
		if !backoff.Wait(ctx) {
			m.log.Error("this member could not leave the cluster before stopping, and still counts towards the "+
				"quorum; scale the StatefulSet up again, or remove the member with countersign cluster remove NAME",
				"error", err)
			return
		}
	}
	if m.keepsDivergedState() {
		return
	}
	if err := m.data.MarkLeft(); err != nil {
		m.log.Warn("cannot record that this member has left the cluster; delete its volume before it joins again",
			"error", err)
	}
}

// keepsDivergedState reports, and logs, that a removed member must keep its data because no other member may have it.
// A rebuilding member has saved its copy already.
func (m *member) keepsDivergedState() bool {
	a := m.node.Agreement()
	reason := cmp.Or(a.Diverged, a.Conflict, a.Disputed)
	if reason != "" {
		m.log.Error("this member was removed, but keeps its data because it differs from the cluster's; copy what "+
			"you need from the volume, then delete the PersistentVolumeClaim and the pod",
			"claim", "data-"+m.c.Name, "reason", reason)
	}
	return reason != ""
}

// removeUnreachable removes the surplus members that went down before they could leave. While they count as voters, the
// remaining members would have no quorum after this one has left.
func (m *member) removeUnreachable(ctx context.Context, isSurplus func(pod string) bool) {
	all, err := m.node.Health(ctx)
	if err != nil {
		return // the next try asks again
	}
	for _, x := range all {
		if x.Reachable || x.ID == m.c.Name || !isSurplus(x.ID) {
			continue
		}
		if err := m.server.Release(ctx, x.ID); err != nil {
			m.log.Info("cannot remove an unreachable member after the StatefulSet was scaled down; trying again",
				"member", x.ID, "error", err)
		}
	}
}

// rejoinIfRemoved waits until this member learns that it was removed while it was down, for example after
// cluster.remove_dead_after. On Kubernetes no operator empties its folder, so it exits and the next start does that. A
// member that is removed while it runs stays out until it is restarted. A member that a restored cluster replaced keeps
// its data, which may be newer than the backup.
func (m *member) rejoinIfRemoved(ctx context.Context) error {
	if !m.c.Kubernetes.Forms() {
		return nil
	}
	select {
	case <-ctx.Done():
		return nil
	case <-m.node.Removed():
	}
	if m.node.Superseded() {
		m.log.Error("the cluster was restored or recovered without this member, whose volume still has the old data; "+
			"if you do not need that data, delete the PersistentVolumeClaim and the pod so that the member joins again",
			"claim", "data-"+m.c.Name)
		return nil
	}
	if m.node.Staleness() != raft.Never || m.keepsDivergedState() {
		return nil
	}
	if err := m.data.MarkLeft(); err != nil {
		return err
	}
	return fmt.Errorf(
		"%w: this member was removed from the cluster while it was down. It will join again when it restarts",
		identity.ErrUnavailable)
}
