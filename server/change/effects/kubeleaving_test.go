package effects

import (
	"context"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/txn"
)

// newWorldWithNorth has the clusters main and north, and an entry for pods of north.
func newWorldWithNorth(t *testing.T) *world {
	w := newWorld(t, store.Level, "entry e apps/job k8s:cluster:north,k8s:ns:a")
	for name, prefix := range map[string]string{"main": "", "north": "/north"} {
		_, err := w.state.PutKubeCluster(t.Context(), identity.KubeCluster{
			Name: name, Issuer: "https://" + name, Audience: "a", JWKS: []byte(`{"keys":[]}`),
			DefaultID: prefix + identity.DefaultKubeID,
		}, false)
		w.state.Must(err)
	}
	return w
}

// deleteNorth returns the warnings about the deletion, which is made together with the other changes.
func (w *world) deleteNorth(others ...Change) string {
	north, _ := w.state.KubeCluster("north")
	v, deletion := w.view(others...), view.ChangeOf(north, nil)
	v.Changes = append(v.Changes, deletion)
	report := w.Judge(w.t.Context(), v)(deletion)
	if blocking := report.Blocking(); len(blocking) > 0 {
		w.t.Errorf("got the blocking warnings %q, want none", blocking)
	}
	return strings.Join(report.Texts(), "\n")
}

func TestDeletedClusterNamesItsIntentions(t *testing.T) {
	const stays = "refer to Kubernetes cluster north, and stay: r ("
	for _, c := range []struct{ rule, managedBy, want string }{
		{"allow north/ns/a/sa/b db", "", stays + "allow)"},
		{"deny north/* db", "", stays + "deny)"},
		{"allow web north/ns/a/sa/*", "files", stays + "allow)"},
		{"allow apps/job db", "", stays + "allow)"},
		{"allow web db", "intention/north/shop/a", stays + "allow, from its resource shop/a)"},
		{
			"deny north/ns/sandbox/sa/* ns/shop/sa/*", "intention/main/shop/no-sandbox",
			"resources refer to Kubernetes cluster north: shop/no-sandbox in main (deny)",
		},
		{"allow * db", "", ""},
		{"allow ns/north/sa/web db", "intention/main/north/a", ""},
		{"allow northern/* db", "intention/northern/shop/a", ""},
		{"allow north/ns db", "", ""},
		{"allow spiffe://partner.example/north/* db", "", ""},
	} {
		w := newWorldWithNorth(t)
		change := w.change("rule r " + c.rule)
		change.PutRule.ManagedBy = c.managedBy
		w.state.Must(w.write(t.Context(), change))

		if got := w.deleteNorth(); !strings.Contains(got, c.want) || (c.want == "" && got != "") {
			t.Errorf("%s: got the warnings %q, want %q", c.rule, got, c.want)
		}
		if got := w.deleteNorth(w.change("-rule r")); got != "" {
			t.Errorf("%s: got the warnings %q although the intention is deleted too, want none", c.rule, got)
		}
	}
}

// The advice to delete an intention would cut off the workloads that keep its IDs.
func TestDeletedClusterSparesIntentionsOfSharedIDs(t *testing.T) {
	for _, c := range []struct{ rule, managedBy, want string }{
		{"allow apps/job db", "", ""},
		{"allow web apps/job", "intention/main/shop/a", ""},
		{"allow north/ns/a/sa/web north/ns/a/sa/db", "", ""},
		{"allow web north/ns/a/sa/db", "intention/twin/a/b", ""},
		{"deny north/ns/a/sa/* db", "intention/twin/a/b", "may name it: a/b in twin (deny). Change only those"},
	} {
		w := newWorldWithNorth(t)
		w.store("entry f apps/job k8s:cluster:main,k8s:ns:a")
		_, err := w.state.PutKubeCluster(t.Context(), identity.KubeCluster{
			Name: "twin", Issuer: "https://twin", Audience: "a", JWKS: []byte(`{"keys":[]}`),
			DefaultID: "/north" + identity.DefaultKubeID,
		}, false)
		w.state.Must(err)
		change := w.change("rule r " + c.rule)
		change.PutRule.ManagedBy = c.managedBy
		w.state.Must(w.write(t.Context(), change))

		got := w.deleteNorth()
		if !strings.Contains(got, c.want) || (c.want == "" && got != "") || strings.Contains(got, "delete") {
			t.Errorf("%s: got the warnings %q, want %q and no advice to delete", c.rule, got, c.want)
		}
	}
}

func TestDeletedClusterCountsFurtherIntentions(t *testing.T) {
	w := newWorldWithNorth(t)
	for i := range maxLeftSentences*maxNamed + 2 {
		w.store(fmt.Sprintf("rule r%02d allow north/* db%[1]d", i))
	}
	if got := w.deleteNorth(); !strings.Contains(got, "r24 (allow) and 2 more") {
		t.Errorf("got the warnings %q, want 25 names and a count", got)
	}
}

// Entries need not have the same ID to need the same intention.
func TestDeletedClusterSparesIntentionsOfOtherEntries(t *testing.T) {
	for _, c := range []struct {
		entry, rule string
		isNamed     bool
	}{
		{"apps/web k8s:cluster:main,k8s:ns:a", "allow apps/* db", false},
		{"apps/web k8s:cluster:main,k8s:ns:a", "allow apps/job db", true},
		{"apps/{k8s:sa} k8s:cluster:main,k8s:ns:a", "allow apps/job db", false},
		{"north/ns/a/sa/b k8s:cluster:main,k8s:ns:a", "allow north/ns/a/sa/b db", false},
		{"north/ns/a/sa/b k8s:cluster:main,k8s:ns:a", "deny north/* db", false},
		{"north/ns/a/sa/b k8s:cluster:main,k8s:ns:a", "allow north/ns/a/sa/c db", true},
		{"apps/{k8s:cluster} k8s:cluster:main,k8s:ns:a", "allow apps/job db", true},
		{"apps/{k8s:cluster} k8s:ns:a", "allow apps/job db", true},
		{"apps/{k8s:cluster} k8s:ns:a", "allow apps/* db", false},
	} {
		w := newWorldWithNorth(t)
		w.store("entry f " + c.entry)
		w.store("rule r " + c.rule)

		if got := w.deleteNorth(); (got != "") != c.isNamed {
			t.Errorf("%s beside the entry %s: got the warnings %q, want some: %t", c.rule, c.entry, got, c.isNamed)
		}
	}
}

// slowState takes a millisecond for each entry or for each intention that it reads.
type slowState struct {
	State
	slowEntries bool
}

const slowRecords = 5000

func (s slowState) EntriesFor(wanted func(string) bool) iter.Seq[*identity.Entry] {
	if !s.slowEntries {
		return s.State.EntriesFor(wanted)
	}
	return func(yield func(*identity.Entry) bool) {
		for range slowRecords {
			time.Sleep(time.Millisecond)
			if !yield(&identity.Entry{SPIFFEID: home + "web"}) {
				return
			}
		}
	}
}

func (s slowState) Intentions(after string, _ int) ([]*identity.Intention, string) {
	n, _ := strconv.Atoi(after) // the first page has no number
	page := []*identity.Intention{
		{ID: fmt.Sprint("r", n), Action: identity.Allow, From: home + "north/*", To: home + "db"},
	}
	if s.slowEntries || n == slowRecords {
		return page, ""
	}
	time.Sleep(time.Millisecond)
	return page, strconv.Itoa(n + 1)
}

// The clock of synctest advances only by the sleeps of slowState.
func TestDeletionWaitsOneSecondForItsWarnings(t *testing.T) {
	w := newWorldWithNorth(t)
	north, _ := w.state.KubeCluster("north")
	for name, c := range map[string]struct {
		slowEntries, dryRun bool
		timeout, wantWait   time.Duration
		wantNames           bool
	}{
		"many intentions": {timeout: time.Minute, wantWait: time.Second, wantNames: true},
		"many entries":    {slowEntries: true, timeout: time.Minute, wantWait: time.Second},
		"a short timeout": {timeout: time.Second, wantWait: time.Second / 2, wantNames: true},
		"a dry run":       {dryRun: true, timeout: time.Minute, wantWait: 5 * time.Second, wantNames: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			cfg := w.cfg
			cfg.State = slowState{cfg.State, c.slowEntries}
			ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
			defer cancel()
			ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(api.EffectsKey, api.EffectsStrict))
			if c.dryRun {
				ctx = txn.Trial(ctx)
			}

			var report Report
			began, waited := time.Now(), time.Duration(0)
			err := New(cfg).Commit(ctx, view.New(cfg.State, view.ChangeOf(north, nil)), &report,
				func(ctx context.Context) error {
					waited = time.Since(began)
					return ctx.Err()
				})
			if err != nil || waited < c.wantWait || waited > c.wantWait+time.Millisecond {
				t.Errorf("%s: the write began after %s (%v), want after %s", name, waited, err, c.wantWait)
			}
			got := strings.Join(report.Texts(), "\n")
			if strings.Contains(got, "is incomplete") == c.dryRun || strings.Contains(got, "r0 (") != c.wantNames {
				t.Errorf("%s: got the warnings %q, want incomplete: %t, names: %t", name, got, !c.dryRun, c.wantNames)
			}
		})
	}
}
