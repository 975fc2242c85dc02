package secrets_test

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
	"countersign.io/countersign/server/servertest/world"
)

// proofOf has an SVID issued to a process, and proves its key for the holder.
func proofOf(w *world.SecretsWorld, uid int, holder string) *nodev1.Proof {
	key, pub := servertest.NewKey(w.T)
	resp, err := w.Issuer.IssueX509(w.T.Context(), &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{Evidence: world.UIDEvidence(uid), PublicKey: pub}},
	})
	w.State.Must(err)

	svid := identity.X509SVID{Chain: [][]byte{resp.Results[0].Svids[0].Leaf, resp.IssuerChain[0]}}
	svid.Key, err = x509.MarshalPKCS8PrivateKey(key)
	w.State.Must(err)
	proof, err := api.NewProof(&svid, holder)
	w.State.Must(err)
	return proof
}

func TestCheckHeld(t *testing.T) {
	type request = secretv1.CheckHeldRequest
	deny := func(w *world.SecretsWorld, _ *request) { w.Policy("shop/ /uid/1 read deny") }
	deleteEntry := func(w *world.SecretsWorld, _ *request) {
		w.State.Must(servertest.ErrOf(w.Admin(w.T).DeleteEntry(w.T.Context(), &adminv1.NameRequest{Name: w.Entry.Id})))
	}
	destroy := func(w *world.SecretsWorld, version uint64) {
		w.State.Must(servertest.ErrOf(w.Local.DestroySecret(w.T.Context(),
			&adminv1.DestroySecretRequest{Name: "shop/a", Version: version})))
	}
	revoke := func(block *durationpb.Duration) func(*world.SecretsWorld, *request) {
		return func(w *world.SecretsWorld, _ *request) {
			client := adminv1.NewRevocationsClient(world.DialWith(w.T, w.Socket, insecure.NewCredentials()))
			w.State.Must(servertest.ErrOf(client.CreateRevocation(w.T.Context(),
				&adminv1.CreateRevocationRequest{Id: world.SecretsTD + "/uid/1", Block: block})))
		}
	}

	for name, c := range map[string]struct {
		change         func(*world.SecretsWorld, *request)
		refused, fails codes.Code
	}{
		"nothing has changed":    {change: func(*world.SecretsWorld, *request) {}},
		"there is a new version": {change: func(w *world.SecretsWorld, _ *request) { w.Put("shop/a", 0) }},
		"another ID is denied": {change: func(w *world.SecretsWorld, _ *request) {
			w.Policy("shop/ /uid/2 read deny")
		}},
		"its ID is denied":    {change: deny, refused: codes.PermissionDenied},
		"its SVID is revoked": {change: revoke(nil)},
		"its ID is blocked":   {change: revoke(durationpb.New(time.Hour)), refused: codes.PermissionDenied},
		"the secret is destroyed": {refused: codes.NotFound, change: func(w *world.SecretsWorld, _ *request) {
			destroy(w, 0)
		}},
		"its version is destroyed": {refused: codes.NotFound, change: func(w *world.SecretsWorld, _ *request) {
			w.Put("shop/a", 0)
			destroy(w, 1)
		}},
		"its policy is deleted": {refused: codes.PermissionDenied, change: func(w *world.SecretsWorld, _ *request) {
			w.State.Must(servertest.ErrOf(w.Local.DeleteSecretPolicy(w.T.Context(),
				world.SecretPolicy("shop/ /uid/* read"))))
		}},
		"only its second ID may read": {change: func(w *world.SecretsWorld, req *request) {
			w.Policy("other/ /uid/2 read")
			req.Name, req.Copies, req.Proofs = "other/a", nil, append(req.Proofs, proofOf(w, 2, w.Node.ID))
		}},
		"a name that it may not read": {
			refused: codes.PermissionDenied, change: func(_ *world.SecretsWorld, req *request) {
				req.Name = "other/a"
			},
		},

		"the entry is gone, and the SVID is served": {change: deleteEntry},
		"the SVID is withdrawn": {change: func(_ *world.SecretsWorld, r *request) {
			r.SvidsWithdrawn = true
		}},
		"both are gone": {refused: codes.PermissionDenied, change: func(w *world.SecretsWorld, r *request) {
			deleteEntry(w, r)
			r.SvidsWithdrawn = true
		}},

		"no proof": {fails: codes.InvalidArgument, change: func(_ *world.SecretsWorld, req *request) {
			req.Proofs = nil
		}},
		"one proof is for another agent": {
			fails: codes.PermissionDenied, change: func(w *world.SecretsWorld, req *request) {
				deny(w, req)
				req.Proofs = append(req.Proofs, proofOf(w, 2, w.Node.ID+"2"))
			},
		},
		"the SVID has expired": {fails: codes.Unauthenticated, change: func(w *world.SecretsWorld, req *request) {
			deleteEntry(w, req)
			w.CreateEntry(w.T, &adminv1.Entry{
				Selectors: w.Entry.Selectors, SpiffeId: w.Entry.SpiffeId, X509Ttl: durationpb.New(time.Minute),
			})
			req.Proofs[0] = proofOf(w, 1, w.Node.ID)
			w.Ahead.Store(int64(2 * time.Minute))
		}},
		"the caller is no agent": {fails: codes.Unauthenticated, change: func(w *world.SecretsWorld, _ *request) {
			w.Broker = secretv1.NewBrokerClient(w.Dial(w.T, nil))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			w := world.NewSecretsWorld(t)
			req := &request{
				Name: "shop/a", Proofs: []*nodev1.Proof{proofOf(w, 1, w.Node.ID)},
				Copies: []*secretv1.Copy{{Receipt: w.Want(1, "shop/a", "", codes.OK).Secret.Receipt}},
			}
			c.change(w, req)

			resp, err := w.Broker.CheckHeld(t.Context(), req)
			if status.Code(err) != c.fails || codes.Code(resp.GetRefused().GetCode()) != c.refused {
				t.Errorf("CheckHeld = %v, %v; want the refusal %v and the status %v", resp, err, c.refused, c.fails)
			}
		})
	}
}
