package server_test

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/mesh"
)

// meshAgent runs a real agent for the pod prod/web-0, and returns a client of its socket.
func meshAgent(t *testing.T, w *world.World, cfg agent.Config) (client meshv1.MeshClient, stop func()) {
	cfg.TrustDomain, cfg.Bundle, cfg.Servers = w.TD, w.State.Bundle(), []string{w.Port.Addr().String()}
	a, err := agent.New(cfg)
	w.State.Must(err)
	path, token := filepath.Join(world.PrivateDir(t), "s"), w.PodToken(t, world.Pod{})
	sockets, err := workloadapi.New(workloadapi.Config{
		Path: path, Source: a,
		Pod: func(context.Context) (*attestor.Workload, error) {
			evidence := identity.Evidence{Token: []byte(token)}
			return &attestor.Workload{Key: attestor.VolumeKey("", "v"), Evidence: evidence}, nil
		},
	})
	w.State.Must(err)
	mesh.Register(sockets, a.Relay(), a)
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { a.Run(ctx) })
	wg.Go(func() { sockets.Run(ctx) })
	t.Cleanup(wg.Wait)
	return meshv1.NewMeshClient(world.DialWith(t, path, insecure.NewCredentials())), func() { cancel(); wg.Wait() }
}

// Rules and records pass between a real member and the socket of a real agent, on both kinds of stream.
func TestMeshBothWays(t *testing.T) {
	const from, to = "spiffe://example.org/client", "spiffe://example.org/ns/prod/sa/web"
	for _, stream := range []string{"Sync", "Follow"} {
		t.Run(stream, func(t *testing.T) {
			w := world.New(t).Start(t)
			w.RegisterCluster(t)
			token := func(p world.Pod) func() ([]byte, error) {
				raw := w.PodToken(t, p)
				return func() ([]byte, error) { return []byte(raw), nil }
			}
			cfg := agent.Config{Pod: token(world.Pod{})}
			if stream == "Sync" {
				cfg = agent.Config{Credential: agent.KubeToken(world.Cluster,
					token(world.Pod{Namespace: "countersign", Account: "agent"}))}
				dir, err := os.MkdirTemp("/dev/shm", "mesh")
				if err != nil {
					t.Skipf("no tmpfs for the state folder: %v", err)
				}
				t.Cleanup(func() { os.RemoveAll(dir) })
				cfg.StateDir = dir
			}
			client, stop := meshAgent(t, w, cfg)
			ctx := metadata.AppendToOutgoingContext(servertest.Context(t), "workload.spiffe.io", "true")
			watchRules := func() meshv1.Mesh_WatchRulesClient {
				watch, err := client.WatchRules(ctx, &meshv1.WatchRulesRequest{SpiffeId: to, ReadsStamps: true})
				w.State.Must(err)
				if m, err := watch.Recv(); m.GetRevoked() == nil {
					t.Fatalf("want the revoked authorities first: %v, %v", m, err)
				}
				return watch
			}
			watch := watchRules()
			if set, err := watch.Recv(); err != nil || len(set.Rules) != 0 || set.ValidUntil == nil {
				t.Fatalf("the first set: %v, %v", set, err)
			}
			rule, err := w.State.CreateIntention(ctx, time.Now(), identity.Intention{
				ID: "r", From: from, To: "spiffe://example.org/ns/prod/*", Action: identity.Allow, Note: "private",
			})
			w.State.Must(err)
			if set, err := watch.Recv(); err != nil || len(set.Rules) != 1 || set.Rules[0].Note != "" {
				t.Fatalf("the second set: %v, %v", set, err)
			}
			servertest.Eventually(t, "the agent acknowledges", func() bool {
				d := w.Services.Push.RuleDelivery(rule.To, rule.Revision)
				return len(d) == 1 && d[0].Has && d[0].Connected
			})

			peers, err := client.CheckPeers(ctx, &meshv1.CheckPeersRequest{SpiffeIds: []string{from, to}})
			if got := peers.GetWithdrawn(); err != nil || len(got) != 1 || got[0] != from {
				t.Errorf("withdrawn peers = %q, %v; want only %s", got, err, from)
			}

			count := func(denied bool) *meshv1.Traffic {
				return api.TrafficToWire(&identity.Traffic{
					Flow:  identity.Flow{Kind: identity.TrafficConnection, From: from, To: to, Port: 1, Denied: denied},
					Count: 7, First: time.Now(), Last: time.Now(),
				})
			}
			w.State.Must(servertest.ErrOf(client.Report(ctx, &meshv1.ReportRequest{
				Reporter: "p", Sequence: 1, Traffic: []*meshv1.Traffic{count(false), count(true)},
			})))
			servertest.Eventually(t, "the denial is on record", func() bool {
				return len(w.Audit.Find(audit.Connect, audit.Refused)) == 1
			})
			if cfg.Pod != nil {
				w.Pods.End(t, world.Cluster, "uid-prod-web-0")
				servertest.WantCode(t, servertest.ErrOf(watch.Recv()), codes.PermissionDenied)
			}
			stop()
			if got := w.Audit.Find(audit.Connect, audit.OK); len(got) != 1 || got[0].Count != 7 || got[0].Who.ID == "" {
				t.Errorf("after the agent's stop: %+v", got)
			}
			if cfg.StateDir == "" {
				return
			}
			w.Stop()
			<-w.Finished
			client, _ = meshAgent(t, w, cfg)
			if set, err := watchRules().Recv(); err != nil || len(set.Rules) != 1 {
				t.Errorf("after a restart without a member: %v, %v", set, err)
			}
		})
	}
}
