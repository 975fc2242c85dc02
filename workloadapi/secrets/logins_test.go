package secrets

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
)

const shop = "database/shop"

func (r *rig) job(key, have string) *watcher {
	return r.watchAs(key, Request{Names: []string{shop}, Have: map[string]string{shop: have}, OwnLogins: true})
}

func (w *watcher) finish() { w.leave(); synctest.Wait() }

func TestLoginOutlivesTheAgent(t *testing.T) {
	bubble(t, func(r *rig) {
		w := r.job("w", "")
		w.want("lease1", nil)
		w.finish()
		time.Sleep(time.Minute)
		r.Store = New(r, r.log)

		r.with(func() { r.down = identity.ErrUnavailable })
		w = r.job("w", "lease1")
		w.want("", identity.ErrUnavailable)
		r.with(func() { r.down = nil })
		time.Sleep(time.Second)
		if w.want("", nil); !w.last.confirms() || w.last.Secret.Id != "lease1" || r.leases != 1 {
			r.t.Fatalf("got %v after %d leases, want the first confirmed", w.last.Secret, r.leases)
		}
		r.wantGet("w", shop, "lease2", nil) // it needs a password
		time.Sleep(time.Minute)
		w.want("lease3", nil)
		r.job("w", "ended").want("lease4", nil)
	})
}

func TestJobsGetWholeLogins(t *testing.T) {
	bubble(t, func(r *rig) {
		wantSpent := func(want ...string) {
			r.t.Helper()
			if !slices.Equal(r.spent, want) {
				r.t.Errorf("the member was offered %q, want %q", r.spent, want)
			}
		}
		r.wantGet("w", shop, "lease1", nil)
		first := r.job("w", "")
		first.want("lease2", nil)
		r.job("w", "").want("lease3", nil)
		wantSpent()
		first.finish()
		r.job("other", "").want("lease4", nil)
		wantSpent()
		r.job("w", "").want("lease5", nil)
		wantSpent("lease2")
		r.job("w", "lease2").want("", nil) // its stream had only broken
		r.job("w", "").want("lease6", nil)
		wantSpent()
		r.wantGet("w", shop, "lease1", nil)
	})
}

func TestFinishedJobsAreBounded(t *testing.T) {
	bubble(t, func(r *rig) {
		for i := range 2 * maxFinished {
			w := r.job("w", "")
			w.want(fmt.Sprint("lease", i+1), nil)
			w.finish()
		}
		if len(r.entries) > maxFinished+1 || r.total.bytes != 0 {
			r.t.Errorf("%d entries with %d bytes are left", len(r.entries), r.total.bytes)
		}
	})
}

func TestFolderKeepsItsLogin(t *testing.T) {
	open := func(dir string) *Folder {
		return &Folder{Dir: dir, Mode: 0o600, Set: NewSet([]Item{{Selector{shop, "user"}, "user", nil}})}
	}
	f := open(t.TempDir())
	f.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "one", Value: []byte(`{"user":"a"}`)}})
	wantFiles(t, f, "a", 1)
	f = open(f.Dir)
	if f.Restore(); f.Leases()[shop] != "one" {
		t.Fatalf("the leases are %v", f.Leases())
	}
	f.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "one"}})
	wantFiles(t, f, "a", 1)
	f.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "another"}})
	if wantFiles(t, f, "", 0); len(f.Leases()) != 0 || !Passing(f.Why(shop)) {
		t.Errorf("after a login that it lacks: %v, %v", f.Leases(), f.Why(shop))
	}
}

func TestConfirmationExtendsALogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewSet([]Item{{Selector{Name: shop}, "login", nil}})
		for _, value := range []string{"password", ""} {
			end := api.TimeToWire(time.Now().Add(time.Hour))
			s.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "one", Value: []byte(value), ExpiresAt: end}})
			time.Sleep(40 * time.Minute)
		}
		for _, want := range []string{"password", ""} {
			s.Expire()
			if got := string(s.Values()["login"]); got != want {
				t.Errorf("the login is %q, want %q", got, want)
			}
			time.Sleep(20 * time.Minute)
		}
	})
}
