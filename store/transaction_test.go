package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/txn"
)

// txnRig is a store at level 4 with a transaction that is being collected.
type txnRig struct {
	*Store
	*Writer
	t   *testing.T
	txn *txn.Txn
	now time.Time
}

func newTxnRig(t *testing.T) *txnRig {
	s, w, _ := newStore(t)
	return &txnRig{Store: s, Writer: w, t: t, now: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)}
}

func (r *txnRig) begin() context.Context {
	r.txn = &txn.Txn{Since: r.Revision()}
	return txn.With(r.t.Context(), r.txn)
}

func (r *txnRig) commit() txn.Result { return must[txn.Result](r.t)(r.CommitTxn(r.t.Context(), r.txn)) }

func (r *txnRig) entry(ctx context.Context, id, path, hint string) {
	r.t.Helper()
	must[identity.Entry](r.t)(r.CreateEntry(ctx, r.now, identity.Entry{
		ID: id, SPIFFEID: td.IDString() + path, Selectors: []identity.Selector{"k8s:ns:a"}, Hint: hint,
		ExpiresAt: r.now.Add(time.Hour),
	}))
}

func (r *txnRig) rule(ctx context.Context, id string, action identity.Action) {
	r.t.Helper()
	all := identity.Pattern(td.IDString() + "/*")
	must[identity.Intention](r.t)(r.CreateIntention(ctx, r.now,
		identity.Intention{ID: id, From: all, To: all, Action: action}))
}

func TestTransaction(t *testing.T) {
	r := newTxnRig(t)
	r.entry(t.Context(), "old", "/old", "")
	watch := &watcher{}
	r.watchers[watch] = struct{}{}
	fill := func() context.Context {
		ctx := r.begin()
		noErr(t, r.DeleteEntry(ctx, "old"))
		r.entry(ctx, "b", "/old", "")
		r.entry(ctx, "a", "/new", "")
		r.rule(ctx, "r", identity.Allow)
		for _, name := range []string{"p", "q"} {
			p := identity.Provider{Name: name, Issuer: "https://" + name + ".example.org", Audience: "a"}
			must[identity.Provider](t)(r.PutProvider(ctx, p, false))
		}
		return ctx
	}
	digest := must[raft.Digest](t)(r.lastDigest())
	unchanged := func() {
		t.Helper()
		checkConsistent(t, r.Store)
		if len(watch.pending) > 0 || must[raft.Digest](t)(r.lastDigest()) != digest || len(r.view.rules) != 1 {
			t.Fatalf("the state has changed: %+v", watch.pending)
		}
	}

	// Steps are refused after others have written.
	ctx := fill()
	r.entry(ctx, "twin", "/new", "")
	noErr(t, r.DeleteEntry(ctx, "none"))
	for _, res := range []txn.Result{must[txn.Result](t)(r.TryTxn(t.Context(), r.txn)), r.commit()} {
		if len(res.Refusals) != 2 || res.Refusals[0].Step != 6 || res.Revision != 0 {
			t.Fatalf("%+v", res)
		}
		unchanged()
	}
	ctx = txn.Require(fill(), []txn.Record{{Kind: "providers", Key: "p", Revision: 1}})
	r.rule(ctx, "s", identity.Deny)
	if res := r.commit(); !strings.Contains(res.Conflict, "providers p") {
		t.Fatalf("%+v", res)
	}
	fill()
	must[txn.Result](t)(r.TryTxn(t.Context(), r.txn))
	unchanged()

	revision := r.commit().Revision
	checkConsistent(t, r.Store)
	if p := watch.pending; len(p) != 6 || p[0].Revision != revision || p[5].Revision != revision {
		t.Errorf("a watcher hears %+v", watch.pending)
	}
	if got := r.Match([]identity.Selector{"k8s:ns:a"}); len(got) != 2 || got[0].ID != "a" {
		t.Errorf("matches are %+v", got)
	}
	if p := r.Providers(); p[0].Since == p[1].Since {
		t.Errorf("the SVIDs of one provider would outlive its deletion: %+v", p)
	}
	if res := r.commit(); res.Conflict == "" {
		t.Errorf("a transaction that was planned before another gives %+v", res)
	}
}

func (s *Store) lastDigest() (raft.Digest, error) {
	if d, ok := s.DigestAt(s.Revision()); ok {
		return d, nil
	}
	return raft.Digest{}, errors.New("no digest")
}

// funcLog is a Log.
type funcLog func(cmd []byte) ([]byte, error)

func (f funcLog) Propose(_ context.Context, cmd []byte) ([]byte, error) { return f(cmd) }

// A rollback must not take with it the other commands of the same batch of the log.
func TestRefusedTransactionAmongOtherCommands(t *testing.T) {
	r := newTxnRig(t)
	var log []raft.Entry
	r.Writer = r.Store.Writer(funcLog(func(cmd []byte) ([]byte, error) {
		log = append(log, raft.Entry{Index: r.Revision() + uint64(len(log)) + 1, Data: cmd})
		return []byte(`{"data":{}}`), Check(cmd)
	}))
	r.entry(t.Context(), "before", "/a", "")
	ctx := r.begin()
	r.entry(ctx, "within", "/b", "")
	noErr(t, r.DeleteEntry(ctx, "none"))
	r.commit()
	r.entry(t.Context(), "after", "/b", "")
	r.ApplyBatch(log)
	checkConsistent(t, r.Store)
	if got := r.EntriesByAge(); len(got) != 2 || got[0].ID != "before" || got[1].ID != "after" {
		t.Errorf("entries: %+v", got)
	}
}

func TestStagedTransaction(t *testing.T) {
	const n = 1800 // with their hints, three parts
	r := newTxnRig(t)
	direct := r.Writer
	ctx := r.begin()
	for i := range n {
		r.entry(ctx, fmt.Sprintf("e%04d", i), fmt.Sprint("/", i), strings.Repeat("x", 1000))
	}
	// interrupted runs f in place of the proposal with that number, and goes on if it returns nil.
	interrupted := func(at int, f func() error) (txn.Result, error) {
		return r.Store.Writer(funcLog(func(cmd []byte) ([]byte, error) {
			if at--; at == 0 {
				if err := f(); err != nil {
					return nil, err
				}
			}
			return direct.log.Propose(t.Context(), cmd)
		})).CommitTxn(t.Context(), r.txn)
	}
	if _, err := interrupted(3, func() error { return errors.New("crash") }); err == nil || r.Counts().Entries != 0 {
		t.Fatalf("%v, and %d entries", err, r.Counts().Entries)
	}
	res, err := interrupted(2, func() error { // another one stages its first part
		_, _ = interrupted(2, func() error { return errors.New("crash") })
		return nil
	})
	if err != nil || res.Conflict == "" || r.Counts().Entries != 0 {
		t.Fatalf("%+v, %v", res, err)
	}
	// A member that gets a snapshot between the parts arrives at the same state.
	other, last := openAt(t, stateDir(t)), raft.Entry{}
	res, err = r.Store.Writer(funcLog(func(cmd []byte) ([]byte, error) {
		noErr(t, other.Restore(bytes.NewReader(snapshotOf(t, r.Store))))
		last = raft.Entry{Index: r.Revision() + 1, Data: cmd}
		return direct.log.Propose(t.Context(), cmd)
	})).CommitTxn(t.Context(), r.txn)
	if err != nil || res.Revision == 0 || r.Counts().Entries != n {
		t.Fatalf("%+v, %v", res, err)
	}
	other.ApplyBatch([]raft.Entry{last})
	snap := snapshotOf(t, r.Store)
	if !bytes.Equal(snap, snapshotOf(t, other)) || bytes.Contains(snap, []byte(createEntry)) {
		t.Error("the members differ, or staged parts are left")
	}
}

func TestOwnersNeedLevel4(t *testing.T) {
	_, w, _ := newStoreAt(t, 3)
	id := td.IDString() + "/a"
	_, policy := w.SetSecretPolicy(t.Context(),
		secret.Policy{Prefix: "a", ID: identity.Pattern(id), Deny: true, ManagedBy: "git"}, false)
	_, entry := w.CreateEntry(t.Context(), time.Now(), identity.Entry{
		ID: "a", SPIFFEID: id, Selectors: []identity.Selector{"k8s:cluster:a"}, Admin: true, ManagedBy: "git",
	})
	_, commit := w.CommitTxn(t.Context(), &txn.Txn{})
	for _, err := range []error{policy, entry, commit} {
		if !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("got %v", err)
		}
	}
}
