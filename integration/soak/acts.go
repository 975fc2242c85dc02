package main

import (
	"context"
	"math/rand/v2"
	"time"
)

// act is an event that hits the cluster. It leaves stopped processes for settle to restart.
type act struct {
	name   string
	weight int
	may    func(*world) bool // nil: always
	do     func(context.Context, *world, *rand.Rand) error
	// calm: no handshake may fail because of it, whatever command runs beside it. alone: no command runs beside it.
	calm, alone bool
}

// acts are drawn by their weights.
func acts() []act {
	return []act{
		{name: "nothing", weight: 2, calm: true, do: func(context.Context, *world, *rand.Rand) error { return nil }},
		{name: "kill-one", weight: 4, calm: true, do: killOne},
		{name: "kill-leader", weight: 5, calm: true, do: killLeader},
		{name: "kill-all", weight: 4, do: killAll},
		{name: "kill-agents", weight: 3, do: killAgents},
		{name: "stop-leader", weight: 2, do: stopLeader},
		{name: "restart-in-turn", weight: 2, calm: true, do: restartInTurn},
		{name: "join", weight: 4, do: join, may: func(w *world) bool { return len(w.members()) < machines }},
		{name: "remove", weight: 3, do: remove, may: func(w *world) bool { return len(w.members()) > firstOnes }},
		{name: "rotate-without-one", weight: 3, alone: true, do: rotateWithoutOne},
		{
			name: "agents-off-too-long", weight: 1, alone: true, do: agentsOffTooLong,
			may: func(w *world) bool { return w.ttl <= 2*time.Minute },
		},
		{name: "clock-of-one", weight: 4, alone: true, do: clockOfOne},
		{name: "start-with-a-wrong-clock", weight: 3, alone: true, do: startWithAWrongClock},
		{name: "all-off-for-months", weight: 3, do: allOffForMonths},
		{name: "one-off-for-months", weight: 2, alone: true, do: oneOffForMonths},
		{name: "all-start-with-wrong-clocks", weight: 2, alone: true, do: allStartWithWrongClocks},
		{name: "clocks-of-nodes", weight: 2, do: clocksOfNodes},
		{
			name: "removed-one-comes-back", weight: 2, do: ghost,
			may: func(w *world) bool { return len(w.members()) > firstOnes },
		},
		{name: "lose-a-file", weight: 2, do: loseAFile},
		{name: "ban", weight: 2, do: ban},
		{name: "restore", weight: 2, alone: true, do: restore},
		{name: "recover", weight: 2, alone: true, do: recoverFromOne},
		{name: "recover-from-one-that-lagged", weight: 2, alone: true, do: recoverFromALaggard},
	}
}

// commands are what an operator types on some member, at a random moment before something happens.
func commands(ttl time.Duration) []command {
	use := (ttl * 5 / 6).String() // by then everything is renewed
	return []command{
		{6, nil},
		{4, []string{"bundle", "rotate", "--ack-deadline", "10s", "--use-deadline", use}},
		{3, []string{"bundle", "rotate", "--taint", "--ack-deadline", "10s", "--use-deadline", "50s"}},
		{3, []string{"bundle", "rotate", "--kind", "jwt", "--ack-deadline", "10s", "--use-deadline", "50s"}},
		{2, []string{"authority", "taint", "--now", "--use-deadline", "50s"}},
		{1, []string{"bundle", "rollback"}},
		{4, []string{"seal", "rotate"}},
		{2, []string{"seal", "rewrap"}},
		{1, []string{"cluster", "transfer-leader"}},
		{1, []string{"backup", "save", "--force", "BACKUP"}},
	}
}

type command struct {
	weight int
	args   []string
}

// draw returns the index of one of those weights.
func draw(r *rand.Rand, weights []int) int {
	sum := 0
	for _, n := range weights {
		sum += n
	}
	n := r.IntN(sum)
	for i, weight := range weights {
		if n -= weight; n < 0 {
			return i
		}
	}
	return len(weights) - 1
}

func one[T any](r *rand.Rand, of []T) T { return of[r.IntN(len(of))] }

// upTo is a random time.
func upTo(r *rand.Rand, d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }
