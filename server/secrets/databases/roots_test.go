package databases

import (
	"crypto/sha256"
	"encoding/json"
	"encoding/pem"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

const dbID = "spiffe://example.org/db"

func (w *world) newRoot() identity.Authority {
	a, _, err := ca.NewX509Authority(spiffeid.RequireTrustDomainFromString("example.org"), identity.P256,
		1000*time.Hour, w.now())
	w.must(err)
	a.SealedKey = []byte("sealed")
	return a
}

func (w *world) firstRoot() identity.Authority {
	a, err := w.state.CreateAuthority(w.t.Context(), w.newRoot())
	w.must(err)
	return a
}

func (w *world) prepareRoot() identity.Authority {
	a := w.newRoot()
	a.State = identity.AuthorityPrepared
	a, err := w.state.PrepareAuthority(w.t.Context(), w.now(), a)
	w.must(err)
	return a
}

func (w *world) finishRotation(old, fresh identity.Authority) {
	w.must(w.state.ActivateAuthority(w.t.Context(), w.now(), fresh.Kind, fresh.ID, false))
	w.must(w.state.RevokeAuthority(w.t.Context(), w.now(), old.Kind, old.ID))
}

func pemOf(all ...identity.Authority) (text string) {
	for _, a := range all {
		text += string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.Cert}))
	}
	return text
}

// storeAsEarlier gives the database shop the record that 0.11.0 stores for a CA file.
func (w *world) storeAsEarlier(file string) {
	c, err := w.load("shop")
	w.must(err)
	c.CA, c.MaxTTL, c.Identified, c.NoCleartext = file, 24*time.Hour, false, false
	w.must(w.save(w.t.Context(), "shop", c))
}

func (w *world) caOf(login *secretv1.Secret) string {
	var value struct{ CA string }
	w.must(json.Unmarshal(login.Value, &value))
	return value.CA
}

// reread asks as an agent whose login has the given certificates, and returns the ones that it is sent.
func (w *world) reread(id, held string, reloads bool) string {
	w.t.Helper()
	g, digest := grant("shop"), sha256.Sum256([]byte(held))
	g.Extend, g.CADigest, g.ReloadsCA = true, digest[:], reloads
	answer, unchanged, err := w.Login(w.t.Context(), g, id)
	if err != nil || !unchanged {
		w.t.Fatalf("unchanged = %v (%v), want the login to stay", unchanged, err)
	}
	return answer.Ca
}

func TestOnlyOurRootsAreFollowed(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first, stranger := w.firstRoot(), w.newRoot() // another cluster with the same trust domain
		second := w.prepareRoot()
		w.finishRotation(first, second)
		w.must(w.state.DropAuthority(t.Context(), first.NotAfter, first.Kind, first.ID))
		discarded := w.prepareRoot()
		w.must(w.state.DropAuthority(t.Context(), w.now(), discarded.Kind, discarded.ID))

		for _, c := range []struct{ name, file, want string }{
			{"a root that is long gone", pemOf(stranger, first), pemOf(second, stranger)},
			{"the current root and a discarded one", pemOf(second, discarded), pemOf(second)},
			{"no root of ours", pemOf(stranger), pemOf(stranger)},
		} {
			w.storeAsEarlier(c.file)
			if got := w.caOf(w.login("shop", "")); got != c.want {
				t.Errorf("with %s the field ca is %s, want %s", c.name, got, c.want)
			}
		}
	})
}

func TestRotationUpdatesALoginInPlace(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		old := w.firstRoot()
		w.storeAsEarlier(pemOf(old))
		login := w.login("shop", "")
		held := w.caOf(login)
		for range 2 {
			fresh := w.prepareRoot()
			waits := func() bool { return w.RootCopies(&fresh)[0].Lag != "" }
			held = w.reread(login.Id, held, true)
			if !strings.Contains(held, pemOf(old)) || !strings.Contains(held, pemOf(fresh)) || !waits() {
				t.Fatalf("got the CA %q and waits = %v, want both roots, and a wait for the report", held, waits())
			}
			if again := w.reread(login.Id, held, false); again != "" || !waits() {
				t.Errorf("with a program that cannot reload: sent %q, waits = %v, want only a wait", again, waits())
			}
			w.reread(login.Id, held, true)
			if waits() {
				t.Error("the rotation waits, although the program has the root")
			}

			w.finishRotation(old, fresh)
			w.pass(45 * time.Minute) // the login is due for an extension
			if held = w.reread(login.Id, held, true); held != pemOf(fresh) {
				t.Errorf("after the revocation the CA is %q, want only the new root", held)
			}
			old = fresh
		}
	})
}

func TestVaultClientsAreNamedAndExtended(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		old := w.firstRoot()
		w.storeAsEarlier(pemOf(old))
		g := grant("shop")
		g.Capped = true
		login, _, err := w.Login(t.Context(), g, "")
		w.must(err)
		warnings := func() int {
			x := &checks.Report{Now: w.now()}
			w.examineRoots(x, "shop")
			return len(x.Findings)
		}

		if c := w.RootCopies(nil)[0]; !c.Stuck || !strings.Contains(c.Lag, "Vault client "+web) || warnings() != 0 {
			t.Errorf("the dry run says %q with %d warnings, want it to name the client, and none", c.Lag, warnings())
		}
		w.finishRotation(old, w.prepareRoot())
		w.pass(30 * time.Minute)
		if _, err := w.Extend(t.Context(), g, login.Id); err != nil || warnings() != 1 {
			t.Errorf("the renewal gives %v with %d warnings, want an extension and one warning", err, warnings())
		}
	})
}

func TestMovedLoginKeepsItsCA(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first, second, third := pemOf(w.newRoot()), pemOf(w.newRoot()), pemOf(w.newRoot())
		w.replaceShop("a:1", func(d *adminv1.Database) { d.Ca = first })
		id := w.login("shop", "").Id
		w.pass(time.Second)
		w.replaceShop("a:1", func(d *adminv1.Database) { d.Ca = second })
		if got := w.reread(id, first, true); got != second {
			t.Errorf("after a repair of the CA file the login gets %q, want the new file", got)
		}
		w.replaceShop("b:1", func(d *adminv1.Database) { d.Ca = third })
		if got := w.reread(id, second, true); got != "" {
			t.Errorf("a login for the old address gets %q, want no change", got)
		}
	})
}

type atLevel10 struct{ State }

func (atLevel10) Level() uint32 { return 10 }

func TestServerIDIsRefusedBelowItsLevel(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.cfg.State = atLevel10{w.cfg.State}
		w.refused(w.add("new", "b:1", func(r *adminv1.AddDatabaseRequest) { r.Database.ServerId = dbID }),
			identity.ErrPrecondition, "--server-id needs feature level 11")
	})
}

func TestNewRecordForbidsCleartextAtLevel10(t *testing.T) {
	for name, allow := range map[string]*bool{"by default": nil, "forbidden": new(false), "allowed": new(true)} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.cfg.State = atLevel10{w.cfg.State}
				w.must(w.add("new", "b:1", func(r *adminv1.AddDatabaseRequest) {
					r.Database.AllowCleartextPassword = allow
				}))
				if got, want := w.describe("new").GetAllowCleartextPassword(), name == "allowed"; got != want {
					t.Errorf("the record allows clear text: %t, want %t", got, want)
				}
			})
		})
	}
}

func TestServerIDIsNamedOrTakenOnce(t *testing.T) {
	const other = "spiffe://example.org/other"
	for _, first := range []string{dbID, ""} {
		inWorld(t, func(t *testing.T, w *world) {
			root := pemOf(w.firstRoot())
			present := func(id string) { w.set(func() { w.servers["a:1"].svid, w.servers["a:1"].tried = id, nil }) }
			present(first)
			w.storeAsEarlier(root)
			id := w.login("shop", "").Id
			if d := w.describe("shop"); d.ServerId != first || !d.FollowsRoots || !d.GetAllowCleartextPassword() {
				t.Errorf("the record is %v, want it to follow, to have the ID %q, and to allow clear text", d, first)
			}
			w.pass(45 * time.Minute)
			w.reread(id, root, true)

			present(other)
			_, _, err := w.Login(t.Context(), grant("shop"), "")
			w.refused(err, identity.ErrUnavailable, "SVID for "+other)
			w.refused(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
				r.Update, r.Password, r.Database.ServerId = []string{"server_id"}, nil, other
			}), identity.ErrPrecondition, "password again")
			w.refused(w.add("new", "a:1", func(r *adminv1.AddDatabaseRequest) { r.Database.Ca = root }),
				identity.ErrPrecondition, "--server-id")
			if tried := w.servers["a:1"].tried; len(tried) > 0 {
				t.Errorf("a server with another ID got %d passwords, want none", len(tried))
			}
		})
	}
}
