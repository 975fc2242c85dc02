package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	agentv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/agent/v1"
	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"
	"google.golang.org/grpc/credentials/insecure"
)

// spireEventCache spares the server reading all entries every 5 s, which is its default.
const spireEventCache = "experimental { events_based_cache = true }"

// spireNodes is SPIRE as a fleetProduct.
type spireNodes struct{ *spire }

// allNodes is a second ID of every agent, so that one entry can be for all of them.
func allNodes() *types.SPIFFEID { return &types.SPIFFEID{TrustDomain: trustDomain, Path: "/nodes"} }

func (b *bench) measureSPIRENodes(ctx context.Context) (failed bool) {
	if b.spire == nil || !slices.ContainsFunc(nodesKeys, b.only.MatchString) {
		return false
	}
	b.say("measuring SPIRE for %s", strings.Join(nodesKeys, ", "))
	s := &spire{bench: b, folder: "spire-nodes", serverSettings: spireEventCache}
	defer s.close()
	f := &nodeFleet{bench: b, fleetProduct: spireNodes{s}, name: "SPIRE", period: spirePoll}
	f.report = func(key, text string) { s.report(key, "%s", text) }
	err := s.startServer(ctx)
	if err == nil {
		err = f.measure(ctx)
	}
	if err != nil {
		b.say("FAILED SPIRE for %s: %v\n%s", strings.Join(nodesKeys, ", "), err, s.logs())
	}
	return err != nil
}

func (s spireNodes) startNodes(ctx context.Context, n int) (nodes []fleetNode, err error) {
	tokens := make([]string, n)
	for node := range tokens {
		t, err := agentv1.NewAgentClient(s.admin).CreateJoinToken(ctx,
			&agentv1.CreateJoinTokenRequest{Ttl: 3600, AgentId: allNodes()})
		if err != nil {
			return nil, fmt.Errorf("creating a join token: %w", err)
		}
		tokens[node] = t.Value
		entries := make([]*types.Entry, entriesPerNode)
		for i := range entries {
			path, uid := nodeEntry(node, i)
			entries[i] = spireEntry(joinedID(t.Value), path, uid)
		}
		if _, err := s.create(ctx, entries); err != nil {
			return nil, err
		}
	}
	// By default the agent would also keep SVIDs for the workloads that do not run, which ours does not.
	settings := fmt.Sprint("x509_svid_cache_max_size = ", usedPerNode)
	for node, token := range tokens {
		name := fmt.Sprint("agent-", node+1)
		p, err := s.launchAgent(name, token, settings)
		if err != nil {
			return nil, err
		}
		if err := s.awaitSocket(ctx, name); err != nil { // one at a time, like ours
			return nil, err
		}
		nodes = append(nodes, fleetNode{p.PID(), "unix://" + s.path(name+".sock")})
	}
	return nodes, nil
}

func (s spireNodes) awaitSocket(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return eventually(ctx, 20*time.Millisecond, func() error {
		_, err := os.Stat(s.path(name + ".sock"))
		return err
	})
}

func (s spireNodes) serverPIDs() []int { return []int{s.server.PID()} }

// createEverywhere connects anew, as that of ourNodes does.
func (s spireNodes) createEverywhere(ctx context.Context, path string) (err error) {
	if s.admin, err = s.dial("unix://"+s.path("server.sock"), insecure.NewCredentials()); err != nil {
		return err
	}
	_, err = s.createEntries(ctx, allNodes(), path)
	return errors.Join(err, s.admin.Close())
}

func (s spireNodes) stopServers() { s.server.Stop() }

func (s spireNodes) launchServers() error { return s.launchServer() }
