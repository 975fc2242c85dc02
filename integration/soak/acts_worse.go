package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

// ghost removes a member, and starts it again with its old data, which must gain nothing.
func ghost(ctx context.Context, w *world, r *rand.Rand) error {
	m := one(r, w.members())
	off := r.IntN(2) == 0 // when it is removed, so that it learns of it later
	if off {
		cut(m.Process)
	}
	if _, err := w.admin(ctx, "cluster", "remove", m.Name); err != nil {
		w.say("      removing: %v", err)
		return nil
	}
	m.in = false
	if !off {
		cut(m.Process)
	}
	return w.haunt(ctx, m)
}

// haunt runs a removed member, with the data that it has, and then empties it.
func (w *world) haunt(ctx context.Context, m *machine) error {
	if err := w.launch(m); err != nil {
		return err
	}
	for end := time.Now().Add(8 * time.Second); time.Now().Before(end) && pause(ctx, 100*time.Millisecond); {
		if _, ok := ready(ctx, m.Health); ok {
			return &violation{m.Name + " is no member any more, and issues"}
		}
	}
	cut(m.Process)
	if err := os.RemoveAll(filepath.Join(m.Dir, "data")); err != nil {
		return fmt.Errorf("emptying %s: %w", m.Name, err)
	}
	return nil
}

// loseAFile deletes a file that a member can rebuild.
func loseAFile(ctx context.Context, w *world, r *rand.Rand) error {
	m := one(r, w.members())
	cut(m.Process)
	file := filepath.Join(m.Dir, "data", one(r, []string{"authorities.json", "issued.json", "state"}))
	w.say("      %s loses %s", m.Name, file)
	if !strings.HasSuffix(file, ".json") || r.IntN(2) == 0 {
		return os.RemoveAll(file)
	}
	return os.Truncate(file, 0)
}

// agentID finds an agent's name in its log.
var agentID = regexp.MustCompile(`id=(spiffe://\S+/countersign/agent/\S+)`)

// ban bans a node. Whatever it tries, it gets nothing until an operator admits it anew.
func ban(ctx context.Context, w *world, r *rand.Rand) error {
	n := one(r, w.nodes)
	ids := agentID.FindAllStringSubmatch(logFrom(n.Dir, 0), -1)
	if len(ids) == 0 {
		return fmt.Errorf("the log of %s does not name it", n.Name)
	}
	id := ids[len(ids)-1][1]
	if _, err := w.admin(ctx, "agent", "ban", id); err != nil {
		w.say("      banning: %v", err)
		return nil
	}
	if r.IntN(2) == 0 { // a reboot: it has its lasting key
		cut(n.Process, n.server.Process, n.client.Process)
		w.loseStates([]*node{n}, nil)
		if err := w.supervise(); err != nil {
			return err
		}
	}
	pause(ctx, 3*time.Second) // a ban is pushed
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end) && pause(ctx, 100*time.Millisecond); {
		if _, ok := ready(ctx, n.Health); ok {
			return &violation{n.Name + " is banned, and can have new SVIDs"}
		}
	}
	return w.admitAgain(ctx, patient{node: n})
}
