package server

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
)

// serialsThrough gets a process's X.509-SVIDs for a new key, and returns their serial numbers by the ID's path.
func (w *scopeWorld) serialsThrough(agent *grpc.ClientConn, uid int) map[string]string {
	serials := map[string]string{}
	evidence := &workloadv1.Evidence{Selectors: []string{fmt.Sprint("unix:uid:", uid)}}
	for _, s := range w.issueOne(w.t, agent, evidence).Svids {
		leaf, err := x509.ParseCertificate(s.Leaf)
		w.ok(nil, err)
		serials[leaf.URIs[0].Path] = revocation.SerialOf(leaf.SerialNumber).String()
	}
	return serials
}

func (w *scopeWorld) wantSerialRevoked(what, serial string, want bool) {
	w.t.Helper()
	if r, ok := w.state.Revocation(serial); serial == "" || (ok && !r.Deleted) != want {
		w.t.Errorf("%s (serial number %q) is revoked: %t, want %t", what, serial, !want, want)
	}
}

func (w *scopeWorld) warningsOfRevocation(name string) string {
	r, err := adminv1.NewRevocationsClient(w.root).GetRevocation(w.t.Context(), &adminv1.RevocationRequest{Name: name})
	w.ok(nil, err)
	return strings.Join(r.Warnings, "\n")
}

func TestRevocationCoversEveryCertificateOfTheKey(t *testing.T) {
	const web, billing = "/ns/shop/web", "/billing"
	for name, c := range map[string]struct {
		role    identity.AdminRole
		request func(serial string) *revoking
	}{
		"by serial number": {"on-call", func(serial string) *revoking { return &revoking{Serial: serial} }},
		"by ID":            {"on-call", func(string) *revoking { return &revoking{Id: secretsTD + web} }},
		"with a block, in a scope that lacks the other ID": {"operator@shop", func(string) *revoking {
			return &revoking{Id: secretsTD + web, Block: durationpb.New(time.Hour)}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newRevocationWorld(t)
			_, cert := w.agent(t, "n7", "")
			agent := w.dial(t, cert)
			w.processEntry(71, web)
			w.processEntry(71, billing)
			w.processEntry(72, billing)
			leaked, neighbour := w.serialsThrough(agent, 71), w.serialsThrough(agent, 72)
			renewed := w.serialsThrough(agent, 71)

			req, admin := c.request(leaked[web]), w.asScoped(c.role)
			w.ok(nil, w.revoke(admin, req))
			w.wantSerialRevoked("the other ID's certificate", leaked[billing], true)
			w.wantSerialRevoked("another workload's certificate", neighbour[billing], false)
			w.wantSerialRevoked("the other ID's certificate for the next key", renewed[billing], req.Id != "")
			if _, ok := w.state.Revocation(secretsTD + billing); ok {
				t.Error("the other ID is revoked as a whole, want only its certificates with the key")
			}
			w.wantSerialRevoked("the replacement", w.serialsThrough(agent, 71)[billing], false)

			const left = "still works with certificates for " + secretsTD + billing
			if said := w.warningsOfRevocation(req.Serial + req.Id); strings.Contains(said, "still works") {
				t.Errorf("the report warns %q, want no certificate left", said)
			}
			w.ok(nil, w.unrevoke(w.root, leaked[billing])) // as if the member had crashed before it
			if said := w.warningsOfRevocation(req.Serial + req.Id); !strings.Contains(said, left) {
				t.Errorf("the report warns %q, want %q", said, left)
			}
			w.ok(nil, w.revoke(admin, req))
			w.wantSerialRevoked("after a repetition, the other ID's certificate", leaked[billing], true)
		})
	}
}

// Minting takes no proof of the key, so it must not let a team revoke a stranger.
func TestMintedCertificatesOfOneKeyNeedTheRole(t *testing.T) {
	w := newRevocationWorld(t)
	_, public := servertest.NewKey(t)
	mint := func(path string) string {
		res, err := adminv1.NewMintClient(w.root).MintX509(t.Context(),
			&adminv1.MintX509Request{SpiffeId: secretsTD + path, PublicKey: public})
		w.ok(res, err)
		return res.Serial
	}
	strangers, earlier, leaked := mint("/billing"), mint("/ns/shop/web"), mint("/ns/shop/web")
	otherKey := w.mintSerial("/ns/shop/web")

	made, err := adminv1.NewRevocationsClient(w.asScoped("operator@shop")).CreateRevocation(t.Context(),
		&revoking{Serial: leaked})
	w.ok(made, err)
	if said := fmt.Sprint(made.Warnings); !strings.Contains(said, "your role") || strings.Contains(said, "billing") {
		t.Errorf("warnings = %s, want the missing role, and no ID outside the scope", said)
	}
	w.wantSerialRevoked("the team's earlier certificate", earlier, true)
	w.wantSerialRevoked("the stranger's certificate", strangers, false)

	w.ok(nil, w.revoke(w.root, &revoking{Serial: leaked}))
	w.wantSerialRevoked("for a local admin, the stranger's certificate", strangers, true)
	w.wantSerialRevoked("a certificate with another key", otherKey, false)
}
