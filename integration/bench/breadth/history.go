package breadth

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

const (
	historyLength = 10 * 24 * time.Hour
	// recordsPerTeam is 20 for each entry.
	recordsPerTeam = 400
	// historyBytesPerTeam is about an eighth of a team's records, so the history has as many files at both sizes.
	historyBytesPerTeam = 32 << 10
)

// writeHistory gives a member an audit log of the last ten days before its first start. It uses the member's own
// writer, because real proxies would need those days to report the traffic.
func writeHistory(ctx context.Context, member, dir string, teams int) (err error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	log, err := audit.New(audit.Config{
		Member: member, Dir: dir, MaxSize: int64(teams) * historyBytesPerTeam, Compress: true, Deadline: time.Minute,
	})
	if err != nil {
		return err
	}
	running, stop := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- log.Run(running) }()
	defer func() {
		stop()
		err = errors.Join(err, <-ended)
	}()
	if err := await(ctx, log.Ready); err != nil {
		return err
	}

	random := rand.New(rand.NewPCG(2, 2))
	at, step := time.Now().Add(-historyLength), historyLength/time.Duration(teams*recordsPerTeam)
	for range teams {
		events := make([]audit.Event, recordsPerTeam)
		for i := range events {
			events[i] = pastEvent(random, teams, at)
			at = at.Add(step)
		}
		if err := log.Record(ctx, events...); err != nil {
			return err
		}
	}

	return await(ctx, func() error {
		if plain, _ := filepath.Glob(filepath.Join(dir, "*.jsonl")); len(plain) > 1 {
			return fmt.Errorf("%d audit files are not compressed", len(plain))
		}
		return nil
	})
}

// pastEvent makes up a record. Half of them are traffic, and the others are renewals and reads of secrets.
func pastEvent(random *rand.Rand, teams int, at time.Time) audit.Event {
	team, account := random.IntN(teams), random.IntN(9)
	t := fmt.Sprint("t", team)
	id := func(account int) string { return fmt.Sprint(td, "/ns/", t, "/sa/a", account) }
	flow := identity.Flow{Kind: identity.TrafficConnection, From: id(account)}

	var e audit.Event
	switch kind := random.IntN(100); {
	case kind < 40:
		flow.To, flow.Port, flow.Rule = id(account+1), 8080, fmt.Sprint(t, "-in", account)
	case kind < 49:
		flow.To, flow.Port, flow.Rule = td+"/ns/t0/sa/a8", 4317, t+"-hub"
	case kind < 50:
		flow.To, flow.Port, flow.Denied, flow.Reason = id(10), 22, true, "no intention allows it"
	case kind < 90:
		e = audit.Event{
			Action: audit.IssueX509, Outcome: audit.OK, Subjects: []string{id(account)}, NotAfter: at.Add(time.Hour),
			Serial: fmt.Sprintf("%016x%016x", random.Uint64(), random.Uint64()),
		}
	default:
		account %= 4
		e = audit.Event{
			Action: audit.ReadSecret, Outcome: audit.OK,
			Subjects: []string{fmt.Sprint(t, "/a", account, "/key"), id(account)},
		}
	}

	if flow.To != "" {
		e = audit.ConnectEvent(identity.Traffic{Flow: flow, Count: 10, First: at.Add(-time.Minute), Last: at})
	} else {
		e.Workload = []string{"k8s:cluster:main", "k8s:ns:" + t, fmt.Sprint("k8s:pod-name:a", account, "-0")}
	}
	e.Time = at
	e.Who = audit.Who{Kind: "agent", ID: fmt.Sprint(td, "/countersign/agent/kube/main/node-", team/teamsPerAgent)}
	return e
}
