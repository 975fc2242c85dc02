package databases

import (
	"bytes"
	"encoding/json"
	"os"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
)

// replaceShop stores the settings of the database shop again, after edit.
func (w *world) replaceShop(address string, edit func(*adminv1.Database)) {
	w.t.Helper()
	w.must(w.add("shop", address, func(r *adminv1.AddDatabaseRequest) {
		r.Replace, r.Moved, r.Database.MaxTtlSeconds = true, true, 24*3600
		if edit != nil {
			edit(r.Database)
		}
	}))
}

// unstampedLogin stores a lease as 0.5.0 does, and returns its ID.
func (w *world) unstampedLogin() string {
	l, err := w.state.PutLease(w.t.Context(), secret.Lease{
		ID: "abcdefghijklmnopqrstuvwxyz", Database: "shop", Identity: web, Selectors: grant("shop").Selectors,
		CreatedAt: time.Now().UTC(), ExpiresAt: time.Now().UTC().Add(time.Hour), Made: true,
	})
	w.must(err)
	return l.ID
}

func (w *world) rotateShop() {
	_, err := w.RotateDatabase(w.t.Context(), &adminv1.DatabaseRequest{Name: "shop"})
	w.must(err)
}

func (w *world) addShopAgain(address string, edit func(*adminv1.Database)) {
	_, err := w.DeleteDatabase(w.t.Context(), &adminv1.DeleteDatabaseRequest{Name: "shop", Abandon: true})
	w.must(err)
	w.replaceShop(address, edit)
}

func TestExtensionHidesNoChange(t *testing.T) {
	edit := func(f func(*adminv1.Database)) func(*world) { return func(w *world) { w.replaceShop("a:1", f) } }
	for name, c := range map[string]struct {
		change   func(*world)
		replaced bool
	}{
		"address":     {func(w *world) { w.replaceShop("b:1", nil) }, true},
		"TLS":         {edit(func(d *adminv1.Database) { d.NoTls = true }), true},
		"connections": {edit(func(d *adminv1.Database) { d.Connections = 3 }), true},
		"update": {func(w *world) {
			w.must(w.add("shop", "b:1", func(r *adminv1.AddDatabaseRequest) {
				r.Update, r.Moved = []string{"address"}, true
			}))
		}, true},
		"address, then routine changes": {func(w *world) {
			w.replaceShop("b:1", nil)
			w.replaceShop("b:1", nil)
			w.rotateShop()
		}, true},
		"added again with another database": {func(w *world) {
			w.addShopAgain("a:1", func(d *adminv1.Database) { d.Database = "other" })
		}, true},
		"added again with another group": {func(w *world) {
			w.addShopAgain("a:1", func(d *adminv1.Database) { d.Group = "other" })
		}, true},

		"the same settings":  {edit(nil), false},
		"rotation":           {(*world).rotateShop, false},
		"management account": {edit(func(d *adminv1.Database) { d.User = "other" }), false},
		"lifetimes":          {edit(func(d *adminv1.Database) { d.TtlSeconds, d.MaxTtlSeconds = 7200, 90000 }), false},
		"numbers of logins":  {edit(func(d *adminv1.Database) { d.MaxLogins, d.MaxLoginsPerIdentity = 9, 8 }), false},
	} {
		for release, login := range map[string]func(*world) string{
			"stamped": func(w *world) string { return w.login("shop", "").Id },
			"0.5.0":   (*world).unstampedLogin,
		} {
			t.Run(name+"/"+release, func(t *testing.T) {
				inWorld(t, func(t *testing.T, w *world) {
					w.replaceShop("a:1", nil)
					id, g := login(w), grant("shop")
					g.Extend = true
					c.change(w)
					// Replicas must not all restart at the moment of the change.
					if _, unchanged, err := w.Login(t.Context(), g, id); err != nil || !unchanged {
						t.Fatalf("right after the change: unchanged = %v (%v), want true", unchanged, err)
					}
					w.pass(56 * time.Minute)
					next, unchanged, err := w.Login(t.Context(), g, id)
					if err != nil || unchanged == c.replaced {
						t.Fatalf("when it is due: unchanged = %v (%v), want %v", unchanged, err, !c.replaced)
					}
					if w.current(g, id) == nil {
						t.Error("the first login has ended, want it to last until it expires")
					}
					w.pass(56 * time.Minute)
					if _, unchanged, err := w.Login(t.Context(), g, next.Id); err != nil || !unchanged {
						t.Errorf("a term later: unchanged = %v (%v), want an extension", unchanged, err)
					}
				})
			})
		}
	}
}

func TestChangeByAnOlderMemberIsNotHidden(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.replaceShop("a:1", nil)
		id, g := w.login("shop", "").Id, grant("shop")
		w.pass(10 * time.Minute)
		before, err := w.Extend(t.Context(), g, id)
		w.must(err)

		c, err := w.load("shop")
		w.must(err)
		c.NoTLS = true // 0.5.0 does not set Changed
		w.must(w.save(t.Context(), "shop", c))
		w.pass(10 * time.Minute)
		after, err := w.Extend(t.Context(), g, id)
		w.refused(err, identity.ErrPrecondition, "Request a new login")
		if after == nil || !after.ExpiresAt.Equal(before.ExpiresAt) {
			t.Errorf("lease = %+v, want it to stand until %v", after, before.ExpiresAt)
		}
	})
}

func TestOneOffReadGetsNewSettingsAtOnce(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		id, g := w.login("shop", "").Id, grant("shop")
		g.OneOff = true
		w.replaceShop("b:1", nil)
		next, unchanged, err := w.Login(t.Context(), g, id)
		if err != nil || unchanged {
			t.Fatalf("after the move: unchanged = %v (%v), want a new login", unchanged, err)
		}
		if _, unchanged, err := w.Login(t.Context(), g, next.Id); err != nil || !unchanged {
			t.Errorf("the next read: unchanged = %v (%v), want the same login", unchanged, err)
		}
	})
}

// Stamps are stored in leases. If a release computed other ones, the upgrade to it would replace every login.
func TestStampIsStable(t *testing.T) {
	const ca = `-----BEGIN CERTIFICATE-----
MIIBLDCB36ADAgECAhQh2LCbq03j3MxDgMk4++9ANf+gQjAFBgMrZXAwDDEKMAgG
A1UEAwwBYTAeFw0yNjEyMzEwOTQ1NDJaFw0yNzAxMDEwOTQ1NDJaMAwxCjAIBgNV
BAMMAWEwKjAFBgMrZXADIQBguAfKGDfDJNUUG+TUnObl19ycVioJWKKHU4tMWO+W
aqNTMFEwHQYDVR0OBBYEFONC94D+DRBAh/at3YDdPtT2z1XcMB8GA1UdIwQYMBaA
FONC94D+DRBAh/at3YDdPtT2z1XcMA8GA1UdEwEB/wQFMAMBAf8wBQYDK2VwA0EA
p8LADSFgx+RYNJyGYdpNry6wgI5rGBU7+UKZFN9MFcnmvAUCm7JgONI8I8sm4xOe
O7Bi+SYjUZdLQVtHWhtTDQ==
-----END CERTIFICATE-----
`
	const want = "2set7yqm44"
	for text, same := range map[string]bool{ca: true, "a comment\n" + ca: true, ca + ca: false, "": false} {
		c := settings{
			Target:      dblogin.Target{Engine: "postgresql", Address: "a:1", Database: "d", Group: "g", CA: text},
			Connections: 20,
		}
		if got := c.stamp(); (got == want) != same {
			t.Errorf("with the CA %q the stamp is %s; want it to equal %s: %v", text, got, want, same)
		}
	}
}

// settings.json has the form that 0.5.0 stores. A field that is renamed or lost would not come back as it was read.
func TestSettingsSamples(t *testing.T) {
	unstamped := &secret.Lease{ID: "abcdefghijklmnopqrstuvwxyz"}
	for file, outdated := range map[string]bool{
		"settings.json": false, "settings-changed.json": true, "settings-level7.json": false,
		"settings-harmless.json": true, "settings-level11.json": false,
	} {
		sample, err := os.ReadFile("testdata/" + file)
		if err != nil {
			t.Fatal(err)
		}
		var c settings
		if err := json.Unmarshal(sample, &c); err != nil {
			t.Fatalf("cannot parse %s: %v", file, err)
		}
		if err := c.check(); err != nil {
			t.Errorf("%s is refused: %v", file, err)
		}
		if again, err := json.Marshal(&c); err != nil || !bytes.Equal(again, bytes.TrimSpace(sample)) {
			t.Errorf("%s is stored again as %s (%v), want %s", file, again, err, sample)
		}
		if got := c.outdates(unstamped); got != outdated {
			t.Errorf("%s outdates a lease of 0.5.0: %v, want %v", file, got, outdated)
		}
	}
}
