package identities_test

import (
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// serialsThrough gets a process's X.509-SVIDs for a new key, and returns their serial numbers by the ID's path.
func serialsThrough(w *world.ScopeWorld, agent *grpc.ClientConn, uid int) map[string]string {
	serials := map[string]string{}
	evidence := &workloadv1.Evidence{Selectors: []string{fmt.Sprint("unix:uid:", uid)}}
	for _, s := range w.IssueOne(w.T, agent, evidence).Svids {
		leaf, err := x509.ParseCertificate(s.Leaf)
		w.OK(nil, err)
		serials[leaf.URIs[0].Path] = revocation.SerialOf(leaf.SerialNumber).String()
	}
	return serials
}

func wantSerialRevoked(w *world.ScopeWorld, what, serial string, want bool) {
	w.T.Helper()
	if r, ok := w.State.Revocation(serial); serial == "" || (ok && !r.Deleted) != want {
		w.T.Errorf("%s (serial number %q) is revoked: %t, want %t", what, serial, !want, want)
	}
}

func warningsOfRevocation(w *world.ScopeWorld, name string) string {
	r, err := adminv1.NewRevocationsClient(w.Root).GetRevocation(w.T.Context(), &adminv1.RevocationRequest{Name: name})
	w.OK(nil, err)
	return strings.Join(r.Warnings, "\n")
}

func TestRevocationCoversEveryCertificateOfTheKey(t *testing.T) {
	const web, billing = "/ns/shop/web", "/billing"
	for name, c := range map[string]struct {
		role    identity.AdminRole
		request func(serial string) *world.Revoking
	}{
		"by serial number": {"on-call", func(serial string) *world.Revoking { return &world.Revoking{Serial: serial} }},
		"by ID": {"on-call", func(string) *world.Revoking {
			return &world.Revoking{Id: world.SecretsTD + web}
		}},
		"with a block, in a scope that lacks the other ID": {"operator@shop", func(string) *world.Revoking {
			return &world.Revoking{Id: world.SecretsTD + web, Block: durationpb.New(time.Hour)}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			w := world.NewRevocationWorld(t)
			_, cert := w.Agent(t, "n7", "")
			agent := w.Dial(t, cert)
			w.ProcessEntry(71, web)
			w.ProcessEntry(71, billing)
			w.ProcessEntry(72, billing)
			leaked, neighbour := serialsThrough(w, agent, 71), serialsThrough(w, agent, 72)
			renewed := serialsThrough(w, agent, 71)

			req, admin := c.request(leaked[web]), w.AsScoped(c.role)
			w.OK(nil, w.Revoke(admin, req))
			wantSerialRevoked(w, "the other ID's certificate", leaked[billing], true)
			wantSerialRevoked(w, "another workload's certificate", neighbour[billing], false)
			wantSerialRevoked(w, "the other ID's certificate for the next key", renewed[billing], req.Id != "")
			if _, ok := w.State.Revocation(world.SecretsTD + billing); ok {
				t.Error("the other ID is revoked as a whole, want only its certificates with the key")
			}
			wantSerialRevoked(w, "the replacement", serialsThrough(w, agent, 71)[billing], false)

			const left = "still works with certificates for " + world.SecretsTD + billing
			if said := warningsOfRevocation(w, req.Serial+req.Id); strings.Contains(said, "still works") {
				t.Errorf("the report warns %q, want no certificate left", said)
			}
			w.OK(nil, w.Unrevoke(w.Root, leaked[billing])) // as if the member had crashed before it
			if said := warningsOfRevocation(w, req.Serial+req.Id); !strings.Contains(said, left) {
				t.Errorf("the report warns %q, want %q", said, left)
			}
			w.OK(nil, w.Revoke(admin, req))
			wantSerialRevoked(w, "after a repetition, the other ID's certificate", leaked[billing], true)
		})
	}
}

// Minting takes no proof of the key, so it must not let a team revoke a stranger.
func TestMintedCertificatesOfOneKeyNeedTheRole(t *testing.T) {
	w := world.NewRevocationWorld(t)
	_, public := servertest.NewKey(t)
	mint := func(path string) string {
		res, err := adminv1.NewMintClient(w.Root).MintX509(t.Context(),
			&adminv1.MintX509Request{SpiffeId: world.SecretsTD + path, PublicKey: public})
		w.OK(res, err)
		return res.Serial
	}
	strangers, earlier, leaked := mint("/billing"), mint("/ns/shop/web"), mint("/ns/shop/web")
	otherKey := w.MintSerial("/ns/shop/web")

	made, err := adminv1.NewRevocationsClient(w.AsScoped("operator@shop")).CreateRevocation(t.Context(),
		&world.Revoking{Serial: leaked})
	w.OK(made, err)
	if said := fmt.Sprint(made.Warnings); !strings.Contains(said, "your role") || strings.Contains(said, "billing") {
		t.Errorf("warnings = %s, want the missing role, and no ID outside the scope", said)
	}
	wantSerialRevoked(w, "the team's earlier certificate", earlier, true)
	wantSerialRevoked(w, "the stranger's certificate", strangers, false)

	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Serial: leaked}))
	wantSerialRevoked(w, "for a local admin, the stranger's certificate", strangers, true)
	wantSerialRevoked(w, "a certificate with another key", otherKey, false)
}
