package store

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

const home = "spiffe://example.org/"

func ruleFor(id, from, to string) identity.Intention {
	return identity.Intention{
		ID: id, From: identity.Pattern(home + from), To: identity.Pattern(home + to), Action: identity.Allow,
	}
}

func errOfRule(_ identity.Intention, err error) error { return err }

func ruleIDs(rules []*identity.Intention) string {
	var ids []string
	for _, r := range rules {
		ids = append(ids, r.ID)
	}
	return strings.Join(ids, " ")
}

func listedIntentions(v *view) map[route][]identity.Intention {
	out := map[route][]identity.Intention{}
	for key, list := range v.intentions.lists {
		var rules []identity.Intention
		for _, r := range list {
			rules = append(rules, *r.Intention)
		}
		slices.SortFunc(rules, func(a, b identity.Intention) int { return strings.Compare(a.ID, b.ID) })
		out[key] = rules
	}
	return out
}

func checkIntentionIndexes(t testing.TB, st state, v *view) (expiring int) {
	t.Helper()
	var count, size uint64
	for _, r := range v.intentions.byID {
		if count, size = count+1, size+intentionSize(r.Intention); !r.ExpiresAt.IsZero() {
			expiring++
		}
	}
	twins := uint64(st.tx.Bucket([]byte(bucketTwins)).Stats().KeyN)
	if got := [3]uint64{
		twins, st.counter(metaIntentions), st.counter(metaIntentionBytes),
	}; got != [3]uint64{count, count, size} {
		t.Errorf("%d intentions of %d bytes are indexed and counted as %v", count, size, got)
	}
	return expiring
}

func TestIntentionsNeedLevel3(t *testing.T) {
	_, w, l := newStoreAt(t, 2)
	ctx, r, n := t.Context(), ruleFor("a", "web", "db"), len(l.cmds)
	for _, err := range []error{
		errOfRule(w.CreateIntention(ctx, now, r)), errOfRule(w.UpdateIntention(ctx, now, r, 0)),
		errOfRule(w.DeleteIntention(ctx, "a")),
	} {
		wantErr(t, err, identity.ErrPrecondition, "needs feature level")
	}
	if len(l.cmds) != n {
		t.Error("a command was proposed that stops an older member")
	}
}

func TestIntentionsByName(t *testing.T) {
	s, w, _ := newStore(t)
	for _, r := range []identity.Intention{
		ruleFor("a", "web", "shop/db"), ruleFor("b", "*", "shop/*"), ruleFor("c", "job", "*"),
		ruleFor("d", "web", "shop"),
	} {
		noErr(t, errOfRule(w.CreateIntention(t.Context(), now, r)))
	}
	for name, want := range map[string]string{"shop/db": "a b c", "shop": "c d", "shopping/db": "c", "shop/*": "b c"} {
		if got := ruleIDs(s.IntentionsTo(home + name)); got != want {
			t.Errorf("to %s: %s, want %s", name, got, want)
		}
	}
	if got := ruleIDs(s.IntentionsBetween(home+"web", home+"shop/db", 0)); got != "a b" {
		t.Errorf("between: %s", got)
	}
	next, _ := startWatch(t, s)
	next()
	noErr(t, errOfRule(w.UpdateIntention(t.Context(), now, ruleFor("a", "web", "other"), 0)))
	if c := next()[0]; c.OldIntention.To != home+"shop/db" || c.NewIntention.To != home+"other" {
		t.Errorf("an update is heard as %+v", c)
	}
	noErr(t, errOfRule(w.DeleteIntention(t.Context(), "a")))
	if c := next()[0]; c.OldIntention.ID != "a" || c.NewIntention != nil {
		t.Errorf("a deletion is heard as %+v", c)
	}
}

func TestDuplicateIntentions(t *testing.T) {
	s, w, _ := newStore(t)
	ctx, first, later := t.Context(), ruleFor("first", "web", "db"), now.Add(time.Hour)
	first.ExpiresAt = later
	noErr(t, errOfRule(w.CreateIntention(ctx, now, first)))
	wantErr(t, errOfRule(w.CreateIntention(ctx, now, ruleFor("twin", "web", "db"))), identity.ErrExists,
		"first", "until")
	wantErr(t, errOfRule(w.CreateIntention(ctx, now, ruleFor("first", "web", "api"))), identity.ErrExists, "another ID")
	wantErr(t, errOfRule(w.CreateIntention(ctx, now, ruleFor("a b", "web", "api"))), identity.ErrInvalid, "ID")
	for i, differ := range []func(*identity.Intention){
		func(r *identity.Intention) { r.Action = identity.Deny },
		func(r *identity.Intention) { r.Shadow = true },
		func(r *identity.Intention) { r.ManagedBy = "tool" },
		func(r *identity.Intention) { r.Ports = []uint16{1} },
		func(r *identity.Intention) { r.HTTP = []identity.HTTPMatch{{}} },
	} {
		r := ruleFor(fmt.Sprint(i), "web", "db")
		differ(&r)
		noErr(t, errOfRule(w.CreateIntention(ctx, now, r)))
		wantErr(t, errOfRule(w.UpdateIntention(ctx, now, ruleFor(r.ID, "web", "db"), 0)), identity.ErrExists, "first")
	}
	noErr(t, errOfRule(w.CreateIntention(ctx, later, ruleFor("twin", "web", "db"))))
	noErr(t, w.Sweep(ctx, now))
	if _, ok := s.Intention("first"); !ok {
		t.Error("one proposer's clock removed a rule")
	}
	noErr(t, w.Sweep(ctx, later.Add(time.Second)))
	if _, ok := s.Intention("first"); ok || s.Counts().Intentions != 6 {
		t.Errorf("after the sweep: %+v", s.Counts())
	}
	checkConsistent(t, s)
}

func TestIntentionLimitsLeaveRoomForADeny(t *testing.T) {
	for counter, limits := range map[string][2]uint64{
		metaIntentions:     {maxIntentions, reserveIntentions},
		metaIntentionBytes: {maxIntentionBytes, reserveIntentionBytes},
	} {
		s, w, _ := newStore(t)
		fill := func(n uint64) {
			noErr(t, s.db.Update(func(tx *bbolt.Tx) error { return state{tx}.setCounter(counter, n) }))
		}
		create := func(r identity.Intention) error { return errOfRule(w.CreateIntention(t.Context(), now, r)) }
		update := func(r identity.Intention) error { return errOfRule(w.UpdateIntention(t.Context(), now, r, 0)) }
		noErr(t, create(ruleFor("old", "web", "db")))
		fill(limits[0])
		allow := ruleFor("new", "job", "db")
		deny := allow
		deny.Action = identity.Deny
		managed, shadow := deny, deny
		managed.ManagedBy, shadow.Shadow = "controller/shop", true
		for _, r := range []identity.Intention{allow, managed, shadow} {
			wantErr(t, create(r), identity.ErrExhausted, "higher limits")
		}
		noErr(t, errors.Join(create(deny), update(ruleFor("old", "api", "db"))))
		wantErr(t, update(allow), identity.ErrExhausted)
		if _, share := s.IntentionUsage(); share < 1 {
			t.Errorf("%s: share %v", counter, share)
		}
		fill(limits[0] + limits[1])
		deny.ID, deny.From = "last", home+"*"
		wantErr(t, create(deny), identity.ErrExhausted)
		noErr(t, errors.Join(errOfRule(w.DeleteIntention(t.Context(), "old")), create(deny)))
	}
}

func TestOwnedDenyUsesTheReserve(t *testing.T) {
	s, w, _ := newStoreAt(t, 3)
	noErr(t, s.db.Update(func(tx *bbolt.Tx) error { return state{tx}.setCounter(metaIntentions, maxIntentions) }))
	create := func(managedBy string) error {
		r := ruleFor("new", "job", "db")
		r.Action, r.ManagedBy = identity.Deny, managedBy
		return errOfRule(w.CreateIntention(t.Context(), now, r))
	}
	wantErr(t, create("git"), identity.ErrExhausted, "higher limits")
	noErr(t, w.SetLevel(t.Context(), 4))
	wantErr(t, create("intention/main/web"), identity.ErrExhausted, "higher limits")
	noErr(t, create("git"))
}

// A member that starts from a snapshot refuses the same commands as one that applied the whole log.
func TestIntentionsAfterASnapshot(t *testing.T) {
	l := newRandomLog(t, rand.New(rand.NewPCG(1, 6)))
	l.add(setLevel, setLevelData{3})
	for range 600 {
		l.addOneOf(createIntention, updateIntention, deleteIntention, sweep)
	}
	whole, restored := openAt(t, stateDir(t)), openAt(t, stateDir(t))
	for batch := range slices.Chunk(l.out, 50) {
		snap := snapshotOf(t, whole)
		noErr(t, restored.Restore(bytes.NewReader(snap)))
		if n := must[Summary](t)(summaryOf(bytes.NewReader(snap))).Intentions; n != whole.Counts().Intentions {
			t.Errorf("a backup counts %d", n)
		}
		if !slices.EqualFunc(whole.ApplyBatch(batch), restored.ApplyBatch(batch), bytes.Equal) ||
			!bytes.Equal(snapshotOf(t, whole), snapshotOf(t, restored)) {
			t.Fatal("the two members differ")
		}
		checkConsistent(t, whole)
		checkConsistent(t, restored)
	}
	noErr(t, whole.Err())
}
