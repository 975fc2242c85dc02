package databases

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
)

func newCA(t *testing.T) string {
	public, key, _ := ed25519.GenerateKey(rand.Reader)
	template := &x509.Certificate{IsCA: true, BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

// changeShop edits the stored settings of the database shop, and returns the warnings.
func (w *world) changeShop(ctx context.Context, edit func(*adminv1.AddDatabaseRequest)) (string, error) {
	req := &adminv1.AddDatabaseRequest{Database: w.describe("shop"), Password: []byte("first"), Replace: true}
	edit(req)
	d, err := w.AddDatabase(ctx, req)
	return strings.Join(d.GetWarnings(), "\n"), err
}

func accepting(ctx context.Context) context.Context {
	return metadata.NewIncomingContext(ctx, metadata.Pairs(callmeta.AcceptHeader, string(warning.VaultLoginsExpire)))
}

type change = func(*adminv1.AddDatabaseRequest)

func (w *world) mustChange(edit change) {
	w.t.Helper()
	_, err := w.changeShop(w.t.Context(), edit)
	w.must(err)
}

func setCA(ca string) change { return func(r *adminv1.AddDatabaseRequest) { r.Database.Ca = ca } }

func setConnections(n int32) change {
	return func(r *adminv1.AddDatabaseRequest) { r.Database.Connections = n }
}

func setNoTLS(off bool) change {
	return func(r *adminv1.AddDatabaseRequest) { r.Database.NoTls, r.Database.Ca = off, "" }
}

func setActAsGroup(on bool) change {
	return func(r *adminv1.AddDatabaseRequest) { r.Database.ActAsGroup = &on }
}

func moveTo(address string) change {
	return func(r *adminv1.AddDatabaseRequest) { r.Database.Address, r.Moved = address, true }
}

func TestClientKeepsItsLoginAfterHarmlessChanges(t *testing.T) {
	first, second := newCA(t), newCA(t)
	inWorld(t, func(t *testing.T, w *world) {
		w.mustChange(setCA(first))
		id := w.connectedClient()
		for _, c := range []struct {
			change change
			limit  int
		}{
			{setConnections(50), 50}, {setConnections(20), 20}, {setCA(second + first), 20}, {setConnections(5), 5},
		} {
			if warnings, err := w.changeShop(t.Context(), c.change); err != nil || warnings != "" {
				t.Fatalf("the change gives the warnings %q and the error %v, want neither", warnings, err)
			}
			w.wantFinding(false, "Vault client")
			w.pass(20 * time.Minute)
			w.must(w.clientRenews(id)())
			if db := w.servers["a:1"]; db.connections != c.limit || time.Until(db.extendedTo) != time.Hour {
				t.Errorf("the login has %d connections for %v, want %d for an hour",
					db.connections, time.Until(db.extendedTo), c.limit)
			}
		}
	})
}

func TestHarmlessChangeDoesNotHideAnother(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.servers["b:1"] = w.servers["a:1"]
		renew := w.clientRenews(w.connectedClient())
		w.mustChange(setConnections(50))
		w.mustChange(moveTo("b:1"))
		w.mustChange(setConnections(60))
		w.refused(renew(), identity.ErrPrecondition, "out of date")

		w.mustChange(setConnections(50))
		w.mustChange(moveTo("a:1"))
		w.wantFinding(false, refusalWarning)
		w.must(renew())
	})
}

func TestChangeThatCutsClientsOff(t *testing.T) {
	const harm = "2 logins of Vault clients will no longer be extended"
	first, second := newCA(t), newCA(t)
	for name, c := range map[string]struct {
		before, change change
		refused        bool
	}{
		"TLS off":               {setNoTLS(false), setNoTLS(true), true},
		"another CA":            {setCA(first), setCA(second), true},
		"the system's roots":    {setCA(first), setCA(""), true},
		"a file for the roots":  {setCA(""), setCA(first), true},
		"acting as the group":   {setActAsGroup(false), setActAsGroup(true), true},
		"a move":                {setNoTLS(false), moveTo("b:1"), false},
		"TLS on":                {setNoTLS(true), setNoTLS(false), false},
		"one CA less":           {setCA(first + second), setCA(second), false},
		"not acting as a group": {setActAsGroup(true), setActAsGroup(false), false},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.servers["b:1"] = w.servers["a:1"]
				w.mustChange(c.before)
				w.connectedClient()
				w.clientLogin()
				w.login("shop", "") // an agent's

				ctx := t.Context()
				if c.refused {
					_, err := w.changeShop(ctx, c.change)
					w.refused(err, identity.ErrPrecondition, harm)
					w.wantFinding(false, refusalWarning)
					ctx = accepting(ctx)
				}
				if warnings, err := w.changeShop(ctx, c.change); err != nil || !strings.Contains(warnings, harm) {
					t.Fatalf("the change gives the warnings %q and the error %v, want %q", warnings, err, harm)
				}
				w.wantAfterRestart(true, "2 logins of Vault clients are "+refusalWarning)
			})
		})
	}
}
