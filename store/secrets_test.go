package store

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"sync"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/secretdb"
)

// envelopeOf has a keyring that only marks keys with a term.
func envelopeOf(term byte) secret.Envelope {
	return secret.Envelope{
		TrustDomain: td,
		Wrap:        func(key, _ []byte) ([]byte, error) { return append(sealedUnder(term), key...), nil },
		Unwrap:      func(key, _ []byte) ([]byte, error) { return bytes.Clone(key[len(key)-32:]), nil },
	}
}

func nextPut(t testing.TB, s *Store, name, value string) secret.Put {
	t.Helper()
	current, _ := s.Secret(name)
	return must[secret.Put](t)(envelopeOf(1).Seal(current, name, []byte(value), now, now.Add(time.Hour), "uid 0"))
}

func putValue(t testing.TB, w *Writer, name, value string) secret.Put {
	t.Helper()
	p := nextPut(t, w.store, name, value)
	must[secret.Written](t)(w.PutSecret(t.Context(), p))
	return p
}

func wantValue(t testing.TB, s *Store, name string, version uint64, want string) {
	t.Helper()
	got := must[[]byte](t)(envelopeOf(1).Open(must[*secret.Sealed](t)(s.SealedSecret(name, version))))
	if string(got) != want {
		t.Errorf("version %d of %s is %.20q, want %.20q", version, name, got, want)
	}
}

func TestMissingSecretKeepsItsWords(t *testing.T) {
	s, w, _ := newStore(t)
	_, err := s.Secret("a")
	oldtext.NoSecret.Then("a").Check(t, fmt.Sprint(err))
	_, err = w.DestroySecret(t.Context(), "a", 0, "")
	oldtext.NoSecret.Then("a").Check(t, fmt.Sprint(err))
}

func TestSecretVersions(t *testing.T) {
	s, w, _ := newStore(t)
	ctx, watch := t.Context(), &watcher{}
	s.watchers[watch] = struct{}{}
	for i := 1; i <= 11; i++ {
		out := must[secret.Written](t)(w.PutSecret(ctx, nextPut(t, s, "a", fmt.Sprintf("v%02d", i))))
		if out.Version.Number != uint64(i) || out.Dropped != uint64(i/11) {
			t.Errorf("put %d: %+v", i, out)
		}
	}
	wantValue(t, s, "a", 0, "v11")
	wantValue(t, s, "a", 2, "v02")
	_, err := s.SealedSecret("a", 1)
	wantErr(t, err, identity.ErrNotFound, "oldest version is 2")

	_, err = w.DestroySecret(ctx, "a", 11, "")
	wantErr(t, err, identity.ErrPrecondition, "the older version 10")
	wantValue(t, s, "a", 0, "v11")
	must[[]secret.Version](t)(w.DestroySecret(ctx, "a", 10, ""))
	_, err = w.DestroySecret(ctx, "a", 10, "")
	wantErr(t, err, identity.ErrNotFound)
	putValue(t, w, "a", "v12")
	if u := s.SecretUsage(); u.Secrets != 1 || u.Bytes != 30 || u.ByTerm[1] != 1 {
		t.Errorf("usage %+v", u)
	}
	if gone := must[[]secret.Version](t)(w.DestroySecret(ctx, "a", 0, "")); len(gone) != 10 {
		t.Errorf("%d versions were destroyed", len(gone))
	}
	_, err = s.Secret("a")
	wantErr(t, err, identity.ErrNotFound)
	if u := s.SecretUsage(); u.Secrets != 0 || u.Bytes != 0 || len(u.ByTerm) != 0 {
		t.Errorf("usage %+v", u)
	}
	if len(watch.pending) != 14 || watch.pending[13] != (identity.Change{Revision: s.Revision(), Secret: "a"}) {
		t.Errorf("a watcher hears %+v", watch.pending)
	}
	putValue(t, w, "only", "x")
	must[[]secret.Version](t)(w.DestroySecret(ctx, "only", 1, ""))
}

func TestSecretsWaitForTheLevel(t *testing.T) {
	s, w, l := newStoreAt(t, 1)
	_, err := w.PutSecret(t.Context(), nextPut(t, s, "a", "x"))
	wantErr(t, err, identity.ErrPrecondition)
	if len(l.cmds) != 0 {
		t.Error("the log has a command that older members do not know")
	}
}

func TestTwoWritersOfOneVersion(t *testing.T) {
	s, w, _ := newStore(t)
	loses := func(p secret.Put) {
		t.Helper()
		_, err := w.PutSecret(t.Context(), p)
		wantErr(t, err, secret.ErrConflict)
		wantErr(t, err, identity.ErrPrecondition)
	}
	for range 2 { // the first version, and a later one
		late := nextPut(t, s, "a", "late")
		first := putValue(t, w, "a", "first")
		loses(late)
		must[secret.Written](t)(w.PutSecret(t.Context(), first)) // repeated
	}
	late := nextPut(t, s, "a", "under the old key")
	must[[]secret.Version](t)(w.DestroySecret(t.Context(), "a", 0, late.After))
	loses(late)
	putValue(t, w, "a", "again")
	putValue(t, w, "a", "again")
	loses(late) // it has the right number
	_, err := w.DestroySecret(t.Context(), "a", 0, late.After)
	wantErr(t, err, secret.ErrConflict)
	wantValue(t, s, "a", 0, "again")
}

func TestSecretKeysHoldTheirTerm(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	noErr(t, w.PutMember(ctx, identity.Member{ID: "m", Address: "m:1"}))
	for n := range uint32(2) {
		noErr(t, w.PutSealTerm(ctx, now, n+1, bytes.Repeat([]byte{byte(n)}, 16)))
		noErr(t, w.AckSealTerm(ctx, n+1, "m"))
		noErr(t, w.ActivateSealTerm(ctx, n+1))
	}
	key := putValue(t, w, "a", "x").WrappedKey
	wantErr(t, w.DropSealTerms(ctx, 1), identity.ErrPrecondition, "1 of the stored secrets")
	rewrap := func(old []byte, term byte) (int, error) {
		sum, next := sha256.Sum256(old), bytes.Clone(key)
		next[4] = term
		return w.RewrapSecrets(ctx, []secret.Rewrap{{Name: "gone", New: next}, {Name: "a", Old: sum[:], New: next}})
	}
	_, err := rewrap(key, 3)
	wantErr(t, err, identity.ErrPrecondition, "data key 3")
	prepared := nextPut(t, s, "a", "y")
	if must[int](t)(rewrap(nil, 2)) != 0 || must[int](t)(rewrap(key, 2)) != 1 {
		t.Error("want only the rewrap of the present key to count")
	}
	noErr(t, w.DropSealTerms(ctx, 1))
	must[secret.Written](t)(w.PutSecret(ctx, prepared))
	wantValue(t, s, "a", 0, "y")
	_, err = w.PutSecret(ctx, nextPut(t, s, "b", "x"))
	wantErr(t, err, identity.ErrPrecondition, "data key 1")
}

func TestSecretPolicies(t *testing.T) {
	s, w, _ := newStore(t)
	ctx, ids, watch := t.Context(), []string{"spiffe://example.org/web"}, &watcher{}
	s.watchers[watch] = struct{}{}
	p := secret.Policy{Prefix: "shop/", ID: "spiffe://example.org", Can: []secret.Capability{secret.Read}}
	p.Guarded = true
	_, err := w.SetSecretPolicy(ctx, p, false)
	wantErr(t, err, identity.ErrDenied)
	must[secret.Policy](t)(w.SetSecretPolicy(ctx, p, true))
	if d := s.DecideSecret(ids, "shop/a", secret.Read); !d.Allowed || !d.Guarded || d.Revision != s.Revision() {
		t.Errorf("%+v", d)
	}
	p.Guarded = false
	_, err = w.SetSecretPolicy(ctx, p, false)
	wantErr(t, err, identity.ErrDenied)
	_, err = w.DeleteSecretPolicy(ctx, p.Prefix, p.ID, false)
	wantErr(t, err, identity.ErrDenied)
	must[secret.Policy](t)(w.DeleteSecretPolicy(ctx, p.Prefix, p.ID, true))
	_, err = w.DeleteSecretPolicy(ctx, p.Prefix, p.ID, true)
	wantErr(t, err, identity.ErrNotFound)
	if s.DecideSecret(ids, "shop/a", secret.Read).Allowed || len(watch.pending) != 2 ||
		watch.pending[1].SecretPolicy != "shop/" {
		t.Errorf("after the deletion a watcher has %+v", watch.pending)
	}

	noErr(t, s.db.Update(func(tx *bbolt.Tx) error { return state{tx}.setCounter(metaPolicies, secret.MaxPolicies) }))
	_, err = w.SetSecretPolicy(ctx, p, false)
	wantErr(t, err, identity.ErrExhausted)
	p.Deny = true
	must[secret.Policy](t)(w.SetSecretPolicy(ctx, p, false))
}

// A store that is restored in the middle of a log ends as one that applied all of it.
func TestSecretsSurviveSnapshots(t *testing.T) {
	l := newRandomLog(t, rand.New(rand.NewPCG(1, 1)))
	l.add(setLevel, setLevelData{2})
	l.add(setLevel, setLevelData{3})
	for range 150 {
		l.addOneOf(putSecret, destroySecret, rewrapSecrets, setSecretPolicy, deleteSecretPolicy)
	}
	whole, other := openAt(t, stateDir(t)), openAt(t, stateDir(t))
	for from := 0; from < 150; from += 30 {
		noErr(t, other.Restore(bytes.NewReader(snapshotOf(t, whole))))
		batch := l.out[from : from+30]
		if !reflect.DeepEqual(whole.ApplyBatch(batch), other.ApplyBatch(batch)) ||
			!bytes.Equal(snapshotOf(t, whole), snapshotOf(t, other)) ||
			!reflect.DeepEqual(whole.SecretUsage(), other.SecretUsage()) ||
			!reflect.DeepEqual(whole.SecretPolicies(), other.SecretPolicies()) {
			t.Fatalf("the stores differ after entry %d", from+30)
		}
	}
	var rewritten bytes.Buffer
	sum := must[Summary](t)(Rewrite(&rewritten, bytes.NewReader(snapshotOf(t, whole)), RewriteOptions{Now: now}))
	noErr(t, other.Restore(&rewritten))
	if sum.Secrets == 0 || sum.Secrets != other.SecretUsage().Secrets ||
		sum.SecretPolicies != len(other.SecretPolicies()) {
		t.Errorf("%+v", sum)
	}
}

// The secrets are more than one transaction of a restore takes.
func TestFailedRestoreKeepsSecrets(t *testing.T) {
	big, _, _ := newStore(t)
	value := string(make([]byte, secret.MaxValueBytes))
	noErr(t, big.db.Update(func(tx *bbolt.Tx) (err error) {
		for i := 0; i < 70 && err == nil; i++ {
			p := must[secret.Put](t)(envelopeOf(1).Seal(nil, fmt.Sprint(i), []byte(value), now, time.Time{}, ""))
			_, err = secretdb.In(tx).Put(&p, 1)
		}
		return err
	}))
	snap := snapshotOf(t, big)
	s, w, _ := newStore(t)
	putValue(t, w, "mine", "x")
	before := snapshotOf(t, s)
	wantErr(t, s.Restore(bytes.NewReader(snap[:len(snap)-1])), identity.ErrInvalid, "truncated")
	if !bytes.Equal(snapshotOf(t, s), before) {
		t.Error("the failed restore changed the state")
	}
	noErr(t, s.Restore(bytes.NewReader(snap)))
	// The restore moved a bucket and deleted its parent. A wipe would ruin any page that this freed by mistake.
	if noErr(t, s.wipe(t.Context())); !bytes.Equal(snapshotOf(t, s), snap) {
		t.Error("the wipe changed the restored state")
	}
	noErr(t, s.db.View(func(tx *bbolt.Tx) error { return <-tx.Check() }))
	wantValue(t, s, "0", 0, value)
	if _, err := s.Secret("mine"); err == nil || s.SecretUsage().Secrets != 70 {
		t.Errorf("after the restore: %v, %+v", err, s.SecretUsage())
	}
}

func TestDestroyedSecretsLeaveTheFile(t *testing.T) {
	s, w, _ := newStore(t)
	holds := func(p secret.Put) bool {
		file := must[[]byte](t)(os.ReadFile(filepath.Join(s.dir, dbFile)))
		return bytes.Contains(file, p.WrappedKey) || bytes.Contains(file, p.Ciphertext[len(p.Ciphertext)-64:])
	}
	long := string(make([]byte, 20_000))
	a, b := putValue(t, w, "a", long), putValue(t, w, "b", long)
	putValue(t, w, "stays", long)
	want, open := snapshotOf(t, s), must[raft.Snapshot](t)(s.Snapshot())
	must[[]secret.Version](t)(w.DestroySecret(t.Context(), "a", 0, ""))
	if n := s.Erasures(); n != 1 {
		t.Errorf("raft hears of %d erasures after three puts and a destruction", n)
	}

	ended, cancel := context.WithCancel(t.Context())
	cancel()
	var got bytes.Buffer
	err := s.wipe(ended)
	must[int64](t)(open.WriteTo(&got))
	open.Release()
	if err == nil || !bytes.Equal(got.Bytes(), want) || !holds(a) {
		t.Fatalf("the wipe did not wait for an open snapshot: %v", err)
	}
	if noErr(t, s.wipe(t.Context())); holds(a) || !holds(b) {
		t.Error("want only the destroyed secret gone from the file")
	}
	must[[]secret.Version](t)(w.DestroySecret(t.Context(), "b", 0, ""))
	if noErr(t, s.Close()); holds(b) {
		t.Error("the closed file holds a destroyed secret")
	}
	wantValue(t, openAt(t, s.dir), "stays", 0, long)
}

// A wipe writes to the file behind bbolt's back, so it must never touch a page that a read or a write uses.
func TestWipeBesideReadsAndWrites(t *testing.T) {
	s, w, _ := newStore(t)
	long := string(make([]byte, 9000))
	putValue(t, w, "a", long)
	ctx, cancel := context.WithCancel(t.Context())
	var others sync.WaitGroup
	for _, f := range []func(){
		func() { _ = s.Run(ctx) },
		func() { _ = s.wipe(ctx) },
		func() { wantValue(t, s, "a", 0, long) },
	} {
		others.Go(func() {
			for ctx.Err() == nil {
				f()
				runtime.Gosched()
			}
		})
	}
	for range 40 {
		putValue(t, w, "a", long)
	}
	cancel()
	others.Wait()
	noErr(t, s.Close())
	noErr(t, openAt(t, s.dir).db.View(func(tx *bbolt.Tx) error { return <-tx.Check() }))
}

// BenchmarkSecrets measures a store at the limit of secrets, and one at the limit of bytes (with SECRETS_SLOW=1).
func BenchmarkSecrets(b *testing.B) {
	b.Run("100000x100B", func(b *testing.B) { benchmarkSecrets(b, secret.MaxSecrets, 100) })
	if os.Getenv("SECRETS_SLOW") != "" {
		b.Run("100000x21KB", func(b *testing.B) { benchmarkSecrets(b, secret.MaxSecrets, 21_000) })
	}
}

func benchmarkSecrets(b *testing.B, n, size int) {
	s, w, _ := newStoreAt(b, 1)
	if err := w.SetLevel(b.Context(), Level); err != nil {
		b.Fatal(err)
	}
	const by = "spiffe://example.org/ci"
	name := func(i int) string { return fmt.Sprintf("team-%03d/service-%06d/password", i%100, i) }
	for from := 0; from < n; from += 1000 {
		must[any](b)(nil, s.db.Update(func(tx *bbolt.Tx) (err error) {
			for i := from; i < from+1000 && err == nil; i++ {
				p, _ := envelopeOf(1).Seal(nil, name(i), make([]byte, size), now, time.Time{}, by)
				_, err = secretdb.In(tx).Put(&p, 1)
			}
			return err
		}))
	}
	s.Close()
	heap := func() float64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return float64(m.HeapAlloc) / (1 << 20)
	}
	metrics, before := map[string]float64{}, heap()
	timed := func(unit string, f func()) {
		start := time.Now()
		f()
		metrics[unit] = time.Since(start).Seconds() * 1000
	}
	timed("start-ms", func() { s = openAt(b, s.dir) })
	metrics["heap-MiB"] = heap() - before
	metrics["file-MiB"] = float64(must[os.FileInfo](b)(os.Stat(s.db.Path())).Size()) / (1 << 20)
	timed("list-all-ms", func() {
		for _, next, _ := s.SecretNames("/", "", 0); next != ""; {
			_, next, _ = s.SecretNames("/", next, 0)
		}
	})
	timed("wipe-ms", func() { s.erased(); must[any](b)(nil, s.wipe(b.Context())) })
	timed("restore-ms", func() {
		snap := must[raft.Snapshot](b)(s.Snapshot())
		r, w := io.Pipe()
		go func() { _, err := snap.WriteTo(w); snap.Release(); w.CloseWithError(err) }()
		must[any](b)(nil, openAt(b, stateDir(b)).Restore(r))
	})
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	metrics["peak-heap-MiB"] = float64(m.HeapSys) / (1 << 20)
	for i := 0; b.Loop(); i++ {
		must[*secret.Sealed](b)(s.SealedSecret(name(i%n), 0))
	}
	for unit, v := range metrics {
		b.ReportMetric(v, unit)
	}
}
