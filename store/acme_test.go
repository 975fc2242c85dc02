package store

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// acmeFixture has the account shop, at level 4.
type acmeFixture struct {
	t *testing.T
	s *Store
	w *Writer
}

func shopAccount(clients int) identity.ACMEAccount {
	return identity.ACMEAccount{Name: "shop", SPIFFEID: "spiffe://example.org/shop", ACMERules: identity.ACMERules{
		DNSNames: []string{"a.test"}, Challenges: []string{"none"}, TTL: time.Hour, MaxClients: clients,
	}}
}

func newACMEFixture(t *testing.T, clients int) acmeFixture {
	s, w, _ := newStoreAt(t, 3)
	noErr(t, w.SetLevel(t.Context(), level4))
	_, err := w.CreateACMEAccount(t.Context(), shopAccount(clients))
	noErr(t, err)
	return acmeFixture{t, s, w}
}

func (f acmeFixture) account() *identity.ACMEAccount {
	a, _ := f.s.ACMEAccount("shop")
	return a
}

func (f acmeFixture) rekey(at time.Time) error {
	b := identity.ACMEBinding{KeyID: "K", SealedKey: sealedACMEKey}
	_, err := f.w.RekeyACMEAccount(f.t.Context(), "shop", b, true, at)
	return err
}

// sealedACMEKey looks like a ciphertext under the first data key.
var sealedACMEKey = append([]byte{1, 0, 0, 0, 1}, make([]byte, 60)...)

func (f acmeFixture) join(id string, at time.Time) error {
	return f.w.JoinACMEAccount(f.t.Context(), "shop", "K", identity.ACMEClient{ID: id, JoinedAt: at})
}

func (f acmeFixture) wantClients(want ...string) {
	f.t.Helper()
	var got []string
	for _, c := range f.account().Clients {
		got = append(got, c.ID)
	}
	if !slices.Equal(got, want) {
		f.t.Errorf("the clients are %v, want %v", got, want)
	}
}

func TestACMERulesNeedLevel5(t *testing.T) {
	f, ctx := newACMEFixture(t, 1), t.Context()
	var later []identity.ACMEAccount
	for _, edit := range []func(*identity.ACMEAccount){
		func(a *identity.ACMEAccount) { a.TTL = identity.MaxACMETTL },
		func(a *identity.ACMEAccount) { a.DNSNames = []string{"**.test"} },
		func(a *identity.ACMEAccount) { a.DNSNames, a.IPAddresses = nil, []string{"10.0.0.1"} },
		func(a *identity.ACMEAccount) { a.CommonName = "shop" },
	} {
		a := shopAccount(1)
		edit(&a)
		later = append(later, a)
		_, err := f.w.UpdateACMEAccount(ctx, a)
		wantErr(t, err, identity.ErrPrecondition, "level 5")
		err = f.w.do(ctx, updateACMEAccount, now, acmeData{Name: a.Name, SPIFFEID: a.SPIFFEID, Rules: a.ACMERules})
		wantErr(t, err, identity.ErrPrecondition, "level 5")
	}
	wantErr(t, f.w.RemoveACMEClient(ctx, "shop", "a"), identity.ErrPrecondition, "level 5")
	wantErr(t, f.w.SeeACMEClient(ctx, "shop", "a", now), identity.ErrPrecondition, "level 5")
	wantErr(t, f.w.ChangeACMEClientKey(ctx, "shop", "a", identity.ACMEClient{}), identity.ErrPrecondition, "level 5")

	noErr(t, f.w.SetLevel(ctx, level5))
	for _, a := range later {
		_, err := f.w.UpdateACMEAccount(ctx, a)
		noErr(t, err)
	}
	if a := f.account(); a.TTL != time.Hour || a.LongestTTL != identity.MaxACMETTL {
		t.Errorf("the lifetime is %v, and was at most %v", a.TTL, a.LongestTTL)
	}
	later[0].TTL += time.Second
	_, err := f.w.UpdateACMEAccount(ctx, later[0])
	wantErr(t, err, identity.ErrInvalid, "--ttl")
}

func TestACMEPlaces(t *testing.T) {
	f, ctx := newACMEFixture(t, 3), t.Context()
	days := func(n int) time.Time { return now.AddDate(0, 0, n) }
	noErr(t, f.rekey(now))
	for _, id := range []string{"a", "b", "c"} {
		noErr(t, f.join(id, now))
	}
	noErr(t, f.w.DeactivateACMEClient(ctx, "shop", "c"))
	wantErr(t, f.rekey(now), identity.ErrPrecondition, "client limit") // as level 4 was released

	noErr(t, f.w.SetLevel(ctx, level5))
	wantErr(t, f.join("d", now), identity.ErrDenied, "used up")
	noErr(t, f.rekey(days(100)))
	noErr(t, f.join("d", days(100)))
	f.wantClients("a", "b", "c", "d") // a and b may have renewed until the upgrade
	wantErr(t, f.rekey(days(129)), identity.ErrPrecondition, "client limit")

	// b is silent, comes back before its successor, and falls silent again.
	noErr(t, f.w.SeeACMEClient(ctx, "shop", "a", days(130)))
	noErr(t, f.w.SeeACMEClient(ctx, "shop", "d", days(130)))
	noErr(t, f.rekey(days(131)))
	noErr(t, f.w.SeeACMEClient(ctx, "shop", "b", days(132)))
	wantErr(t, f.join("e", days(133)), identity.ErrDenied, "client limit")
	noErr(t, f.w.SeeACMEClient(ctx, "shop", "a", days(160)))
	noErr(t, f.w.SeeACMEClient(ctx, "shop", "d", days(160)))
	noErr(t, f.join("e", days(163)))
	f.wantClients("a", "c", "d", "e")
	wantErr(t, f.join("f", days(999)), identity.ErrDenied, "used up")
}

func TestDeactivatedACMEClientsAreBounded(t *testing.T) {
	f, ctx := newACMEFixture(t, 2), t.Context()
	noErr(t, f.w.SetLevel(ctx, level5))
	noErr(t, f.rekey(now))
	for i := range identity.MaxACMEClients + 2 {
		noErr(t, f.join(fmt.Sprint(i), now))
		noErr(t, f.w.DeactivateACMEClient(ctx, "shop", fmt.Sprint(i)))
	}
	if a := f.account(); len(a.Clients) != identity.MaxACMEClients || a.Clients[0].ID != "2" {
		t.Errorf("%d clients, the first is %s", len(a.Clients), a.Clients[0].ID)
	}
}

func TestACMEClientTags(t *testing.T) {
	f, ctx := newACMEFixture(t, 4), t.Context()
	noErr(t, f.rekey(now))
	noErr(t, f.join("old", now))
	noErr(t, f.w.SetLevel(ctx, level5))
	noErr(t, f.join("a", now))
	noErr(t, f.join("b", now))
	first := f.account()
	tags := map[string]uint32{"account": origin.AccountTag(first)}
	for _, c := range first.Clients {
		tags[c.ID] = origin.ClientTag(first, &c)
	}
	stand := func(s *Store, want ...string) {
		t.Helper()
		for name, tag := range tags {
			if got := len(s.Tagged(origin.Accounts, tag)) > 0; got != slices.Contains(want, name) {
				t.Errorf("the tag of %s stands: %v", name, got)
			}
		}
	}
	stand(f.s, "account", "old", "a", "b")
	noErr(t, f.w.RemoveACMEClient(ctx, "shop", "a"))
	wantErr(t, f.w.RemoveACMEClient(ctx, "shop", "a"), identity.ErrNotFound, "acme client list")
	noErr(t, f.join("a", now)) // which revives nothing
	noErr(t, f.w.ChangeACMEClientKey(ctx, "shop", "b", identity.ACMEClient{ID: "b", ChangedKey: "b2"}))
	stand(f.s, "account", "old", "b")
	noErr(t, f.w.RemoveACMEClient(ctx, "shop", "old")) // whose certificates may name only the account
	stand(f.s, "b")
	restored := openAt(t, stateDir(t))
	noErr(t, restored.Restore(bytes.NewReader(snapshotOf(t, f.s))))
	stand(restored, "b")

	change := func(old, next string) error {
		return f.w.ChangeACMEClientKey(ctx, "shop", old, identity.ACMEClient{ID: "b", ChangedKey: next})
	}
	wantErr(t, change("b", "b3"), identity.ErrDenied, "replaced")
	wantErr(t, change("b2", "a"), identity.ErrExists, "new ACME account key")
	wantErr(t, f.join("b", now), identity.ErrDenied, "already used this ACME account key")
	wantErr(t, f.join("b2", now), identity.ErrDenied, "already used this ACME account key")
	noErr(t, f.w.DeleteACMEAccount(ctx, "shop", 0))
	stand(f.s)
}
