package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
)

const perRack = 25 // agents

// rackProcess is a rack as the run sees it.
type rackProcess struct {
	*cluster.Process
	name, dir   string
	first, size int // of its agents
	clock       clock
	account     *account
	latest      int // where its log began at the last start

	mu    sync.Mutex // guards the rest: Write comes from the child's pipe
	rest  []byte
	ill   map[int]string
	heard time.Time // when it said so
}

// addRacks starts processes with so many agents, each admitted by a token of its own.
func (w *world) addRacks(ctx context.Context, agents int) error {
	for first := 0; first < agents; first += perRack {
		n := len(w.racks) + 1
		k := &rackProcess{
			name: fmt.Sprint("rack-", n), first: first, size: min(perRack, agents-first), account: w.account,
		}
		k.dir = filepath.Join(w.Dir, k.name)
		if err := os.MkdirAll(k.dir, 0o700); err != nil {
			return fmt.Errorf("making the folder of %s: %w", k.name, err)
		}
		var err error
		if k.clock, err = newClock(filepath.Join(k.dir, "clock")); err != nil {
			return err
		}
		for i := k.first; i < k.first+k.size; i++ {
			if err := w.admitToRack(ctx, k, i); err != nil {
				return err
			}
			if err := w.steady(ctx, i); err != nil {
				return err
			}
		}
		w.racks = append(w.racks, k)
		if err := w.launchRack(k); err != nil {
			return err
		}
	}
	return nil
}

// admitToRack gives one of its agents a join token, which it reads when it needs one.
func (w *world) admitToRack(ctx context.Context, k *rackProcess, i int) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	res, err := w.members()[0].admin.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: "agent"})
	if err != nil {
		return fmt.Errorf("making a join token: %w", err)
	}
	if err := os.WriteFile(filepath.Join(k.dir, fmt.Sprint(i, ".join")), []byte(res.Token), 0o600); err != nil {
		return fmt.Errorf("writing a join token: %w", err)
	}
	return nil
}

func (w *world) launchRack(k *rackProcess) error {
	w.account.stopped(k.workloads(), false)
	k.latest = logSize(k.dir)
	k.mu.Lock()
	k.rest, k.ill, k.heard = nil, nil, time.Time{}
	k.mu.Unlock()
	p, err := w.Start(k.name, []string{k.clock.env()}, k, filepath.Join(w.Bin, "soak"), rackCommand,
		"-dir", k.dir, "-first", fmt.Sprint(k.first), "-agents", fmt.Sprint(k.size))
	if err != nil {
		return err
	}
	k.Process = p
	return nil
}

func (k *rackProcess) workloads() (names []string) {
	for i := k.first; i < k.first+k.size; i++ {
		for n := range workloadsEach {
			names = append(names, workloadName(i, n))
		}
	}
	return names
}

// Write takes the rack's notices, a JSON line each.
func (k *rackProcess) Write(data []byte) (int, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.rest = append(k.rest, data...)
	for {
		line, rest, found := strings.Cut(string(k.rest), "\n")
		if !found {
			return len(data), nil
		}
		k.rest = []byte(rest)
		var n notice
		if json.Unmarshal([]byte(line), &n) != nil {
			continue
		}
		if n.Event == agents {
			k.ill, k.heard = n.Ill, time.Now()
		} else {
			k.account.take(n)
		}
	}
}

// unwell are the agents that are not ready, and why; an error says that the rack does not report.
func (k *rackProcess) unwell() (map[int]string, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if time.Since(k.heard) > 5*time.Second {
		return nil, errors.New("it has not said for 5 s how its agents are")
	}
	return maps.Clone(k.ill), nil
}

// wellRacks returns a rack that has an unready agent, or a workload with the wrong SVIDs.
func (w *world) wellRacks() (patient, error) {
	for _, k := range w.racks {
		ill, err := k.unwell()
		if err != nil {
			return patient{rack: k}, fmt.Errorf("%s: %w", k.name, err)
		}
		for _, i := range slices.Sorted(maps.Keys(ill)) {
			return patient{rack: k}, fmt.Errorf("%d agents of %s are not ready, such as %d: %s",
				len(ill), k.name, i, ill[i])
		}
	}
	if why := w.account.differs(); why != "" {
		return patient{}, errors.New(why)
	}
	return patient{}, nil
}
