package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/integration/cluster"
)

// This file puts the same load on a member and on Vault, in turns.

const (
	vaultReadKey, vaultTransitKey = "vault-read", "vault-transit"

	transitKey = "orders"
	// steadyRate is the calls a second of a load that leaves a server idle between them.
	steadyRate = 600
	// vaultGoal is our CPU time as a multiple of Vault's.
	vaultGoal = 0.2
)

// installedTool returns a program of integration/tools/install. If that is missing, it says so and returns false.
func (b *bench) installedTool(name string) (program string, ok bool) {
	program = cluster.Tool(name + "/bin/" + name)
	if _, err := os.Stat(program); err != nil {
		b.say("NOT MEASURED: this needs %s; run integration/tools/install %s", program, name)
		return "", false
	}
	return program, true
}

// serverLoad is one kind of call at one product. call gets the caller's number.
type serverLoad struct {
	name string
	pid  int
	call func(ctx context.Context, caller int) error
}

func (b *bench) besideVault(ctx context.Context, s *stage) error {
	program, ok := b.installedTool("vault")
	if !ok {
		return nil
	}
	n := b.n(500, 50) // of secrets, and of workloads with a token each
	ours, err := s.ourSecretLoads(ctx, n)
	if err != nil {
		return err
	}
	v, err := s.startVault(ctx, program)
	if err != nil {
		return err
	}
	theirs, err := v.secretLoads(ctx, n)
	if err != nil {
		return err
	}
	for _, key := range []string{vaultReadKey, vaultTransitKey} {
		if !b.only.MatchString(key) {
			continue
		}
		if err := b.compareServers(ctx, key, n, [2]serverLoad{ours[key], theirs[key]}); err != nil {
			return err
		}
	}
	return nil
}

// ourSecretLoads stores n secrets, and returns the calls of n pods at the leader, by the row's key.
func (s *stage) ourSecretLoads(ctx context.Context, n int) (map[string]serverLoad, error) {
	leader, err := s.leader(ctx)
	if err != nil {
		return nil, err
	}
	admin, err := s.secretAdmin(ctx, leader)
	if err != nil {
		return nil, err
	}
	if err := each(ctx, 0, n, writers, func(ctx context.Context, i int) error {
		_, err := putSecret(ctx, admin, manyName(i))
		return err
	}); err != nil {
		return nil, err
	}
	everybody := "spiffe://" + trustDomain + "/*"
	for _, args := range [][]string{
		{"transit", "create", transitKey},
		{"secret", "policy", "set", "transit/" + transitKey, "--id", everybody, "--can", "encrypt"},
	} {
		if _, err := s.c.Admin(ctx, args...); err != nil {
			return nil, err
		}
	}
	conns, err := s.brokers(ctx, leader)
	if err != nil {
		return nil, err
	}
	tokens, err := s.pods(n)
	if err != nil {
		return nil, err
	}
	pods, pid := &issueLoad{tokens: tokens}, s.c.Members[leader].PID()
	var next atomic.Int64
	read := func(ctx context.Context, caller int) error {
		return readSecret(ctx, conns[caller], pods.evidence(), manyName(int(next.Add(1))%n))
	}
	encrypt := func(ctx context.Context, caller int) error {
		ctx, cancel := context.WithTimeout(ctx, time.Minute) // as in readSecret
		defer cancel()
		res, err := secretv1.NewBrokerClient(conns[caller].conn).UseTransit(ctx, &secretv1.UseTransitRequest{
			Evidence: pods.evidence(),
			Transit:  &secretv1.TransitRequest{Operation: "encrypt", Key: transitKey, Input: make([]byte, secretBytes)},
		})
		if err == nil && len(res.Output) == 0 {
			err = errors.New("no ciphertext")
		}
		return err
	}
	return map[string]serverLoad{vaultReadKey: {"member", pid, read}, vaultTransitKey: {"member", pid, encrypt}}, nil
}

// secretLoads is ourSecretLoads for Vault.
func (v *vault) secretLoads(ctx context.Context, n int) (map[string]serverLoad, error) {
	tokens := make([]string, n)
	if err := each(ctx, 0, n, callers, func(ctx context.Context, i int) (err error) {
		tokens[i], err = v.newToken(ctx)
		return errors.Join(err, v.put(ctx, manyName(i)))
	}); err != nil {
		return nil, err
	}
	var next atomic.Int64
	read := func(ctx context.Context, _ int) error {
		i := int(next.Add(1)) % n
		return v.read(ctx, tokens[i], manyName(i))
	}
	encrypt := func(ctx context.Context, _ int) error { return v.encrypt(ctx, tokens[int(next.Add(1))%n]) }
	name, pid := "Vault "+v.version, v.process.PID()
	return map[string]serverLoad{vaultReadKey: {name, pid, read}, vaultTransitKey: {name, pid, encrypt}}, nil
}

// compareServers measures our load and Vault's, first at steadyRate and then as fast as the callers can.
func (b *bench) compareServers(ctx context.Context, key string, warmUp int, two [2]serverLoad) error {
	for _, l := range two { // each server meets every token and secret
		if err := each(ctx, 0, warmUp, callers, func(ctx context.Context, i int) error {
			return l.call(ctx, i%callers)
		}); err != nil {
			return fmt.Errorf("warming up %s: %w", l.name, err)
		}
	}
	res := b.result(key)
	var peer []string
	for _, limit := range []rate.Limit{steadyRate, rate.Inf} {
		label := fmt.Sprintf("%d a second", steadyRate)
		if limit == rate.Inf {
			label = fmt.Sprintf("%d at a time", callers)
		}
		var costs, rates [2][]float64
		var signatures []float64
		for turn := range 2 * b.n(5, 2) {
			i := turn % 2
			w, err := two[i].sample(ctx, limit)
			if err != nil {
				return fmt.Errorf("at %s: %w", two[i].name, err)
			}
			costs[i], rates[i] = append(costs[i], w.cost), append(rates[i], w.rate)
			signatures = append(signatures, w.signature)
			b.sample(strings.ReplaceAll("Server/"+key+"/"+label+"/"+two[i].name, " ", "-"), w.n, w.cost, "cpu-us/op",
				w.rate, "calls/s")
		}
		if least := min(spreadOf(rates[0]).p50, spreadOf(rates[1]).p50); limit != rate.Inf && least < 0.9*steadyRate {
			label += fmt.Sprintf(" (one server reached only %.0f)", least)
		}
		ours, theirs := spreadOf(costs[0]), spreadOf(costs[1])
		res.add(check{got: ours.p50 / theirs.p50, best: ours.min / theirs.p50, bar: vaultGoal},
			"%s: %s us (%s; %.2f times Vault's)", label, figure(ours.p50), sigs(ours.p50, spreadOf(signatures).p50),
			ours.p50/theirs.p50)
		res.note("%s: samples from %.0f to %.0f us, Vault %.0f to %.0f; %.0f calls a second were made, at Vault %.0f",
			label, ours.min, ours.max, theirs.min, theirs.max, spreadOf(rates[0]).p50, spreadOf(rates[1]).p50)
		peer = append(peer, fmt.Sprintf("%s: %s us", label, figure(theirs.p50)))
	}
	res.peer = two[1].name + ", same run: " + strings.Join(peer, "; ")
	return nil
}

// sample runs the load for a second, with at most limit calls.
func (l serverLoad) sample(ctx context.Context, limit rate.Limit) (work, error) {
	pace, numbers := rate.NewLimiter(limit, 1), make([]int, callers)
	for i := range numbers {
		numbers[i] = i
	}
	return perOp(ctx, l.pid, time.Second, numbers, 1, func(ctx context.Context, caller int) error {
		if err := pace.Wait(ctx); err != nil {
			return err
		}
		return l.call(ctx, caller)
	})
}
