package anchors

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// world is one member with a real log and a real store, on virtual time.
type world struct {
	*Service
	t     *testing.T
	state *storetest.State
	dir   string
	key   []byte
	log   *audit.Log
	stop  func()
}

func newWorld(t *testing.T) *world {
	w := &world{t: t, dir: filepath.Join(t.TempDir(), "audit")}
	w.state = storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), store.Level)
	w.admit()
	w.start()
	return w
}

func newKey(t *testing.T) (*ecdsa.PrivateKey, []byte) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return key, der
}

// admit gives the member a new lasting key, as a join or a restore does.
func (w *world) admit() {
	_, w.key = newKey(w.t)
	w.state.Must(w.state.AdmitMember(w.t.Context(), identity.Member{ID: "m1", Address: "h:1", Key: w.key}, time.Now()))
}

func (w *world) start() {
	log, err := audit.New(audit.Config{Member: "m1", Dir: w.dir, Reserve: audit.MaxLine})
	w.state.Must(err)
	w.log, w.Service = log, New(Config{
		Self: peers.Self{
			TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), MemberID: "m1", Key: w.key,
			Now: time.Now, Log: slog.New(slog.DiscardHandler),
		},
		State: w.state, Files: log, ReadBarrier: func(context.Context) error { return nil },
	})
	ctx, cancel := context.WithCancel(w.t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { log.Run(ctx) })
	wg.Go(func() { w.Run(ctx) })
	w.stop = func() { cancel(); wg.Wait() }
	w.t.Cleanup(w.stop)
	synctest.Wait()
}

// work records an event every ten seconds.
func (w *world) work(d time.Duration) {
	for range d / (10 * time.Second) {
		w.state.Must(w.log.Record(w.t.Context(), audit.Event{Action: audit.IssueX509, Outcome: audit.OK}))
		w.pass(10 * time.Second)
	}
}

func (w *world) pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (w *world) export() *anchor.Set {
	res, err := w.GetAnchors(w.t.Context(), nil)
	w.state.Must(err)
	set, err := anchor.Parse([]byte(res.Json))
	w.state.Must(err)
	return set
}

// wantAlarms wants as many findings of check as faults of verify, at the member and on its folder.
func (w *world) wantAlarms(when string, n int) {
	w.t.Helper()
	var x checks.Report
	if w.Examine(w.t.Context(), &x); len(x.Findings) != n {
		w.t.Errorf("%s: want %d findings, got %v", when, n, x.Findings)
	}
	for _, live := range []bool{true, false} {
		r, err := audit.VerifyDir(w.dir, audit.VerifyConfig{Anchors: &anchor.Rules{Set: w.export(), Live: live}})
		if err != nil || len(r.Faults) != n {
			w.t.Errorf("%s: want %d faults, got %v, %v", when, n, r.Faults, err)
		}
	}
}

// cut leaves the first lines of the log, and then a part of a line.
func (w *world) cut(keep func(lines int) int) {
	files, _ := filepath.Glob(filepath.Join(w.dir, "*.jsonl"))
	raw, err := os.ReadFile(files[0])
	w.state.Must(err)
	lines := slices.Collect(bytes.Lines(raw))
	w.state.Must(os.WriteFile(files[0], append(bytes.Join(lines[:keep(len(lines))], nil), `{"v":1`...), 0o600))
}

func TestHeadsAreRare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		writes := func(during func()) uint64 {
			before := w.state.Revision()
			during()
			return w.state.Revision() - before
		}
		if n := writes(func() { w.work(50 * time.Second) }); n != 0 {
			t.Errorf("%d writes in the first minute", n)
		}
		if n := writes(func() { w.work(10 * time.Minute) }); n < 8 || n > 10 {
			t.Errorf("%d writes in ten busy minutes", n)
		}
		w.pass(2 * time.Minute)
		if n := writes(func() { w.pass(10 * time.Minute) }); n != 0 {
			t.Errorf("%d writes while idle", n)
		}
		if head, _ := w.log.Head(); w.export().Logs[0].Last().Hash != head.Hash {
			t.Errorf("the last record has no head: %+v", w.export().Logs)
		}
		w.wantAlarms("untouched", 0)
	})
}

func TestNoFalseAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for name, change := range map[string]func(){
			"a restart":                  func() {},
			"a crash":                    func() { w.cut(func(n int) int { return n - 1 }) },
			"a restore beside the files": w.admit,
			"a replaced member":          func() { w.admit(); os.RemoveAll(w.dir) },
		} {
			w.work(2 * time.Minute)
			w.stop()
			change()
			w.pass(time.Second)
			w.start()
			w.wantAlarms("after "+name, 0)
			w.work(2 * time.Minute)
			w.wantAlarms("later after "+name, 0)
		}
	})
}

func TestLossStaysUntilAcknowledged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for i, change := range []func(){
			func() { w.cut(func(n int) int { return n / 2 }) },
			func() { os.RemoveAll(w.dir) },
		} {
			log := uint64(i + 1)
			w.work(3 * time.Minute)
			w.stop()
			lost := w.export().Logs[i].Last()
			change()
			w.start()
			w.wantAlarms("at the start", 1)
			w.work(5 * time.Minute) // the log grows beyond the lost head
			w.stop()
			w.start()
			w.wantAlarms("after more heads and a restart", 1)
			acknowledge := func(log uint64, reason string) error {
				_, err := w.AcknowledgeLoss(t.Context(), &adminv1.AcknowledgeLossRequest{Log: log, Reason: reason})
				return err
			}
			if err := acknowledge(log+1, "in advance"); !errors.Is(err, identity.ErrNotFound) {
				t.Errorf("a loss that has not happened: %v", err)
			}
			if err := acknowledge(log, " "); !errors.Is(err, identity.ErrInvalid) {
				t.Errorf("without a reason: %v", err)
			}
			w.state.Must(errors.Join(acknowledge(log, "a snapshot"), acknowledge(log, "something else")))
			w.wantAlarms("acknowledged", 0)
			if l := w.export().Logs[i]; l.Last() != lost || l.Loss.Reason != "a snapshot" {
				t.Errorf("the evidence is now %+v, %+v", l, l.Loss)
			}
		}
	})
}

func TestStoreTakesOnlyAComparedHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.work(2 * time.Minute)
		w.stop()
		key, last := anchor.KeyName(w.key), w.export().Logs[0].Last()
		next := anchor.Head{Seq: last.Seq + 1, Hash: strings.Repeat("a", 64)}
		put := func(member, key string, after, head anchor.Head) error {
			return w.state.RecordAuditHead(t.Context(), member, key, after, head, false)
		}
		for name, err := range map[string]error{
			"as the first":     put("m1", key, anchor.Head{}, next),
			"after another":    put("m1", key, next, next),
			"backwards":        put("m1", key, last, anchor.Head{Seq: 1, Hash: next.Hash}),
			"with another key": put("m1", "0a", anchor.Head{}, next),
			"of a stranger":    put("m2", key, anchor.Head{}, next),
		} {
			if !errors.Is(err, identity.ErrPrecondition) {
				t.Errorf("%s: %v", name, err)
			}
		}
		if err := put("m1", key, last, anchor.Head{Seq: next.Seq, Hash: "x"}); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("no hash: %v", err)
		}
		w.state.Must(put("m1", key, last, next))

		// Many successors push out old logs, but no alarm.
		w.state.Must(w.state.RecordAuditHead(t.Context(), "m1", key, next, last, true))
		for range 130 {
			w.admit()
			w.state.Must(put("m1", anchor.KeyName(w.key), anchor.Head{}, next))
		}
		if logs := w.export().Logs; len(logs) != 128 || !logs[0].Alarms() || logs[127].Number != 132 {
			t.Errorf("%d logs, the first %+v", len(logs), logs[0])
		}
	})
}

func TestRootsOutliveTheirAuthorities(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, ctx, x := newWorld(t), t.Context(), identity.AuthorityX509
		certs := map[string]*x509.Certificate{}
		for _, id := range []string{"retired", "stolen", "active", "prepared"} {
			key, public := newKey(t)
			template := &x509.Certificate{IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
			der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
			w.state.Must(err)
			certs[id], _ = x509.ParseCertificate(der)
			_, err = w.state.PrepareAuthority(ctx, time.Now(), identity.Authority{
				ID: id, Kind: x, State: identity.AuthorityPrepared, Cert: der, PublicKey: public,
				SealedKey: []byte("sealed"), NotBefore: time.Now(), NotAfter: time.Now().Add(time.Hour),
			})
			if w.state.Must(err); id != "prepared" {
				w.state.Must(w.state.ActivateAuthority(ctx, time.Now(), x, id, false))
			}
		}
		w.state.Must(w.state.TaintAuthority(ctx, time.Now(), x, "stolen", 0, true))
		w.state.Must(w.state.DropAuthority(ctx, time.Now(), x, "prepared"))
		for _, when := range []time.Time{time.Now(), time.Now().Add(2 * time.Hour)} {
			w.state.Must(w.state.Sweep(ctx, when))
			set := w.export()
			for id, c := range certs {
				has := slices.ContainsFunc(set.Roots, func(der []byte) bool { return bytes.Equal(der, c.Raw) })
				if has != (id != "prepared") || set.Distrusts(c) != (id == "stolen") {
					t.Errorf("at %v, %s is a root: %t, and distrusted: %t", when, id, has, set.Distrusts(c))
				}
			}
		}
		if n := len(w.state.Authorities()); n != 1 {
			t.Errorf("%d authorities are left, so the test has missed the history", n)
		}
	})
}

// withUnreadableRoot is a state whose history has a root that only an earlier version of Go could parse.
type withUnreadableRoot struct{ *storetest.State }

func (withUnreadableRoot) RootHistory() ([]anchor.Certificate, error) {
	return []anchor.Certificate{{DER: []byte("unreadable"), Root: true}}, nil
}

func TestUnreadablePastRootIsLeftOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		cfg := w.cfg
		cfg.State = withUnreadableRoot{w.state}
		set, err := New(cfg).GetAnchors(t.Context(), nil)
		if err != nil || !strings.Contains(set.Json, `"roots":[]`) {
			t.Errorf("got the anchors %v and the error %v, want anchors without a root", set, err)
		}
	})
}
