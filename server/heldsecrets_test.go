package server

import (
	"crypto/x509"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// proofOf has an SVID issued to a process, and proves its key for the holder.
func (w *secretsWorld) proofOf(uid int, holder string) *nodev1.Proof {
	key, pub := servertest.NewKey(w.t)
	resp, err := w.issuer.IssueX509(w.t.Context(), &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{Evidence: uidEvidence(uid), PublicKey: pub}},
	})
	w.state.Must(err)

	svid := identity.X509SVID{Chain: [][]byte{resp.Results[0].Svids[0].Leaf, resp.IssuerChain[0]}}
	svid.Key, err = x509.MarshalPKCS8PrivateKey(key)
	w.state.Must(err)
	proof, err := api.NewProof(&svid, holder)
	w.state.Must(err)
	return proof
}

func TestCheckHeld(t *testing.T) {
	type request = secretv1.CheckHeldRequest
	deny := func(w *secretsWorld, _ *request) { w.policy("shop/ /uid/1 read deny") }
	deleteEntry := func(w *secretsWorld, _ *request) {
		w.state.Must(servertest.ErrOf(w.admin(w.t).DeleteEntry(w.t.Context(), &adminv1.NameRequest{Name: w.entry.Id})))
	}
	destroy := func(w *secretsWorld, version uint64) {
		w.state.Must(servertest.ErrOf(w.local.DestroySecret(w.t.Context(),
			&adminv1.DestroySecretRequest{Name: "shop/a", Version: version})))
	}
	revoke := func(block *durationpb.Duration) func(*secretsWorld, *request) {
		return func(w *secretsWorld, _ *request) {
			client := adminv1.NewRevocationsClient(dialWith(w.t, w.socket, insecure.NewCredentials()))
			w.state.Must(servertest.ErrOf(client.CreateRevocation(w.t.Context(),
				&adminv1.CreateRevocationRequest{Id: secretsTD + "/uid/1", Block: block})))
		}
	}

	for name, c := range map[string]struct {
		change         func(*secretsWorld, *request)
		refused, fails codes.Code
	}{
		"nothing has changed":    {change: func(*secretsWorld, *request) {}},
		"there is a new version": {change: func(w *secretsWorld, _ *request) { w.put("shop/a", 0) }},
		"another ID is denied":   {change: func(w *secretsWorld, _ *request) { w.policy("shop/ /uid/2 read deny") }},
		"its ID is denied":       {change: deny, refused: codes.PermissionDenied},
		"its SVID is revoked":    {change: revoke(nil)},
		"its ID is blocked":      {change: revoke(durationpb.New(time.Hour)), refused: codes.PermissionDenied},
		"the secret is destroyed": {refused: codes.NotFound, change: func(w *secretsWorld, _ *request) {
			destroy(w, 0)
		}},
		"its version is destroyed": {refused: codes.NotFound, change: func(w *secretsWorld, _ *request) {
			w.put("shop/a", 0)
			destroy(w, 1)
		}},
		"its policy is deleted": {refused: codes.PermissionDenied, change: func(w *secretsWorld, _ *request) {
			w.state.Must(servertest.ErrOf(w.local.DeleteSecretPolicy(w.t.Context(), secretPolicy("shop/ /uid/* read"))))
		}},
		"only its second ID may read": {change: func(w *secretsWorld, req *request) {
			w.policy("other/ /uid/2 read")
			req.Name, req.Copies, req.Proofs = "other/a", nil, append(req.Proofs, w.proofOf(2, w.node.ID))
		}},
		"a name that it may not read": {refused: codes.PermissionDenied, change: func(_ *secretsWorld, req *request) {
			req.Name = "other/a"
		}},

		"the entry is gone, and the SVID is served": {change: deleteEntry},
		"the SVID is withdrawn": {change: func(_ *secretsWorld, r *request) {
			r.SvidsWithdrawn = true
		}},
		"both are gone": {refused: codes.PermissionDenied, change: func(w *secretsWorld, r *request) {
			deleteEntry(w, r)
			r.SvidsWithdrawn = true
		}},

		"no proof": {fails: codes.InvalidArgument, change: func(_ *secretsWorld, req *request) { req.Proofs = nil }},
		"one proof is for another agent": {fails: codes.PermissionDenied, change: func(w *secretsWorld, req *request) {
			deny(w, req)
			req.Proofs = append(req.Proofs, w.proofOf(2, w.node.ID+"2"))
		}},
		"the SVID has expired": {fails: codes.Unauthenticated, change: func(w *secretsWorld, req *request) {
			deleteEntry(w, req)
			w.createEntry(w.t, &adminv1.Entry{
				Selectors: w.entry.Selectors, SpiffeId: w.entry.SpiffeId, X509Ttl: durationpb.New(time.Minute),
			})
			req.Proofs[0] = w.proofOf(1, w.node.ID)
			w.ahead.Store(int64(2 * time.Minute))
		}},
		"the caller is no agent": {fails: codes.Unauthenticated, change: func(w *secretsWorld, _ *request) {
			w.broker = secretv1.NewBrokerClient(w.dial(w.t, nil))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSecretsWorld(t)
			req := &request{
				Name: "shop/a", Proofs: []*nodev1.Proof{w.proofOf(1, w.node.ID)},
				Copies: []*secretv1.Copy{{Receipt: w.want(1, "shop/a", "", codes.OK).Secret.Receipt}},
			}
			c.change(w, req)

			resp, err := w.broker.CheckHeld(t.Context(), req)
			if status.Code(err) != c.fails || codes.Code(resp.GetRefused().GetCode()) != c.refused {
				t.Errorf("CheckHeld = %v, %v; want the refusal %v and the status %v", resp, err, c.refused, c.fails)
			}
		})
	}
}
