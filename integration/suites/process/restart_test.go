//go:build integration

package process

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// costs counts what an agent's workloads are sent, what the members record, and which files the agent replaces.
type costs struct {
	*harness.Broker
	mu       sync.Mutex
	messages map[string]int
	records  map[string]int
	files    map[string]time.Time
}

func countMessages[T any](c *costs, stream grpc.ServerStreamingClient[T], err error, name func(*T) string) {
	if err != nil {
		c.T.Fatal(err)
	}
	go func() {
		for m, err := stream.Recv(); err == nil; m, err = stream.Recv() {
			c.mu.Lock()
			c.messages[name(m)]++
			c.mu.Unlock()
		}
	}()
}

func named[T any](name string) func(*T) string { return func(*T) string { return name } }

func (c *costs) await(names ...string) {
	c.Eventually("messages", func() error {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, name := range names {
			if c.messages[name] == 0 {
				return errors.New("no message with " + name)
			}
		}
		return nil
	})
}

// take returns the counts since its last call. A file counts once.
func (c *costs) take() map[string]int {
	c.mu.Lock()
	got := c.messages
	c.messages = map[string]int{}
	c.mu.Unlock()
	var logs []byte
	paths, _ := filepath.Glob(filepath.Join(c.Dir, "*", "*", "audit", "*.jsonl"))
	for _, path := range paths {
		data, _ := os.ReadFile(path)
		logs = append(logs, data...)
	}
	for _, action := range []audit.Action{audit.IssueX509, audit.ReadSecret, audit.AttestNode, audit.RenewAgent} {
		name, n := string(action), 0
		for line := range strings.Lines(string(logs)) {
			if r, err := audit.Parse([]byte(strings.TrimSpace(line))); err == nil && r.Action == action &&
				r.Outcome == audit.OK {
				n++
			}
		}
		got[name], c.records[name] = n-c.records[name], n
	}
	filepath.WalkDir(cluster.StateDir(c.Dir, c.A.Name), func(path string, d fs.DirEntry, _ error) error {
		if info, err := os.Stat(path); err == nil && !d.IsDir() && !c.files[path].Equal(info.ModTime()) {
			c.files[path] = info.ModTime()
			_, kind, _ := strings.Cut(d.Name(), ".")
			if folder := filepath.Base(filepath.Dir(path)); folder == "svid" || folder == "mesh" {
				got[folder+"/*."+kind]++
			} else {
				got[d.Name()]++
			}
		}
		return nil
	})
	maps.DeleteFunc(got, func(_ string, n int) bool { return n == 0 })
	return got
}

// TestARestartCostsOnlyTheSequence restarts all members under a workload with twenty SVIDs, a secret and rules.
func TestARestartCostsOnlyTheSequence(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	c := &costs{Broker: b, messages: map[string]int{}, records: map[string]int{}, files: map[string]time.Time{}}
	create := func(i int) {
		b.CreateEntry(append(harness.UIDSelectors(), "--id", fmt.Sprint(harness.ShopID, i))...)
	}
	for i := range 19 {
		create(i)
	}
	b.Allow("shop/", "read")
	b.Put("shop/a")
	conn, err := grpc.NewClient(b.A.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(b.Ctx, "workload.spiffe.io", "true"))
	defer cancel()
	api := workload.NewSpiffeWorkloadAPIClient(conn)
	svids, err := api.FetchX509SVID(ctx, &workload.X509SVIDRequest{})
	countMessages(c, svids, err, func(m *workload.X509SVIDResponse) string {
		return fmt.Sprint(len(m.Svids), " SVIDs")
	})
	roots, err := api.FetchX509Bundles(ctx, &workload.X509BundlesRequest{})
	countMessages(c, roots, err, named[workload.X509BundlesResponse]("roots"))
	keys, err := api.FetchJWTBundles(ctx, &workload.JWTBundlesRequest{})
	countMessages(c, keys, err, named[workload.JWTBundlesResponse]("JWT keys"))
	secrets, err := secretv1.NewSecretsClient(conn).Watch(ctx, &secretv1.WatchRequest{Names: []string{"shop/a"}})
	countMessages(c, secrets, err, named[secretv1.Update]("the secret"))
	sequence := func() uint64 {
		n, _ := b.Metric(b.A.Health, "countersign_agent_bundle_sequence")
		return uint64(n)
	}
	before := sequence()
	rules, err := meshv1.NewMeshClient(conn).WatchRules(ctx,
		&meshv1.WatchRulesRequest{SpiffeId: harness.ShopID, ReadsStamps: true})
	countMessages(c, rules, err, func(m *meshv1.RuleSet) string {
		switch {
		case m.Unchanged && identity.Recovered(before, m.BundleSequence):
			return "the rules' new sequence"
		case m.Unchanged:
			return "the rules' revision"
		case m.Revoked != nil:
			return "revoked authorities"
		}
		return "rules"
	})
	c.await("20 SVIDs", "roots", "JWT keys", "the secret", "rules")
	b.Eventually("the workload is saved", func() error {
		if files, _ := filepath.Glob(filepath.Join(cluster.StateDir(b.Dir, b.A.Name), "svid", "*.json")); files == nil {
			return errors.New("it has no file")
		}
		_, err := os.Stat(filepath.Join(cluster.StateDir(b.Dir, b.A.Name), "digests.json")) // it is written last
		return err
	})
	if got := c.take()["issue.x509"]; got != 20 {
		t.Fatalf("%d SVIDs on record, want 20", got)
	}

	b.Members[0].Stop()
	if err := b.RestartMember(b.Ctx, b.Members[0]); err != nil {
		t.Fatal(err)
	}
	c.await("the rules' new sequence")
	b.Put("shop/a") // it arrives after whatever the restart has caused
	c.await("the secret")
	got := c.take()
	t.Logf("a restart, and a new version of the secret: %v", got)
	for _, ofTheSequence := range []string{
		"trust.json", "position.json", "mesh/*.rules.json", "the rules' new sequence", "the rules' revision",
	} {
		delete(got, ofTheSequence)
	}
	// One read is the workload's. With the other, the admin's put compares the fields of the two versions.
	if want := map[string]int{"the secret": 1, "secret.read": 2}; !maps.Equal(got, want) {
		t.Errorf("beside the new sequence, that cost %v, want %v", got, want)
	}

	create(19)
	c.await("21 SVIDs")
	got = c.take()
	t.Logf("a new entry: %v", got)
	if got["issue.x509"] != 1 || got["JWT keys"]+got["roots"]+got["rules"] > 0 {
		t.Errorf("a new entry cost %v, want one SVID, and no bundle or rules", got)
	}
}
