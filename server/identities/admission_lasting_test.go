package identities_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// lastingKey is an agent's, with its public half as records hold it.
func lastingKey(t testing.TB) (*ecdsa.PrivateKey, []byte) {
	t.Helper()
	key, _ := servertest.NewKey(t)
	public, err := identity.LastingKey(&key.PublicKey)
	if err != nil {
		t.Fatal(err)
	}
	return key, public
}

// comeBack attests by a lasting key.
func comeBack(t testing.TB, conn *grpc.ClientConn, key *ecdsa.PrivateKey,
	e *nodev1.AttestRequest_Lasting) (*nodev1.AgentSVID, error) {
	t.Helper()
	_, pub := servertest.NewKey(t)
	s, err := nodev1.NewNodeClient(conn).Attest(servertest.Context(t))
	if err != nil {
		return nil, err
	}
	begin := &nodev1.AttestRequest_Begin{PublicKey: pub, Evidence: &nodev1.AttestRequest_Begin_Lasting{Lasting: e}}
	err = s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}})
	if err != nil && !errors.Is(err, io.EOF) { // the member has refused already, and Recv says why
		return nil, err
	}
	resp, err := s.Recv()
	if err != nil {
		return nil, err
	}
	proof, err := node.SignLasting(key, resp.GetChallenge(), pub, e.GetSpiffeId()+e.GetJoinToken())
	if err != nil {
		return nil, err
	}
	if err := s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: proof}}); err != nil {
		return nil, err
	}
	resp, err = s.Recv()
	return resp.GetSvid(), err
}

func byID(id string, public []byte) *nodev1.AttestRequest_Lasting {
	return &nodev1.AttestRequest_Lasting{Key: public, Name: &nodev1.AttestRequest_Lasting_SpiffeId{SpiffeId: id}}
}

// joined is an agent that has spent a token and told its lasting key.
func joined(
	t *testing.T, w *world.World,
) (svid *nodev1.AgentSVID, secret string, svidKey, key *ecdsa.PrivateKey, public []byte) {
	t.Helper()
	secret = w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"}).Secret
	svidKey, pub := servertest.NewKey(t)
	key, public = lastingKey(t)
	begin := world.ByJoin(secret, pub)
	begin.LastingKey = public
	svid, err := world.Attest(t, w.Dial(t, nil), begin)
	if err != nil {
		t.Fatal(err)
	}
	return svid, secret, svidKey, key, public
}

func TestAttestByLastingKey(t *testing.T) {
	w := world.New(t).Start(t)
	conn := w.Dial(t, nil)
	svid, secret, _, key, public := joined(t, w)
	if !svid.KeyOnRecord || svid.Reattestable {
		t.Errorf("it is told: %v", svid)
	}
	before, revision := len(w.Audit.Text()), w.State.Revision()
	again, err := comeBack(t, conn, key, byID(svid.SpiffeId, public))
	if err != nil || again.SpiffeId != svid.SpiffeId || !again.KeyOnRecord || again.Bundle == nil {
		t.Fatalf("%v, %v", again, err)
	}
	if now := w.State.Revision(); now != revision {
		t.Errorf("coming back was a write: revision %d, before %d", now, revision)
	}
	ok := w.Audit.Find(audit.AttestNode, audit.OK)
	if last := ok[len(ok)-1]; len(ok) != 2 || last.Subjects[0] != svid.SpiffeId ||
		last.Details.Get("evidence") != "lasting_key" || last.Details.Get("kind") != "join_token" ||
		len(w.Audit.Text()) == before {
		t.Errorf("recorded: %+v", ok)
	}
	// An agent that lost the response to its admission knows its token but not its ID.
	byToken := &nodev1.AttestRequest_Lasting{
		Key: public, Name: &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: secret},
	}
	if again, err := comeBack(t, conn, key, byToken); err != nil || again.SpiffeId != svid.SpiffeId {
		t.Errorf("by its token: %v, %v", again, err)
	}

	// Nobody else learns whether there is an agent of that name.
	other, otherPublic := lastingKey(t)
	none, _ := node.NewSecret()
	unspent := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"}).Secret
	keyless, _ := w.Agent(t, "keyless", "")
	var said string
	for name, e := range map[string]*nodev1.AttestRequest_Lasting{
		"another's name":           byID(svid.SpiffeId, otherPublic),
		"a name that there is not": byID(svid.SpiffeId+"x", otherPublic),
		"an agent without a key":   byID(keyless.ID, otherPublic),
		"no agent's name":          byID("spiffe://example.org/web", otherPublic),
		"another's token": {
			Key: otherPublic, Name: &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: secret},
		},
		"no token":       {Key: otherPublic, Name: &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: none}},
		"an unspent one": {Key: otherPublic, Name: &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: unspent}},
	} {
		_, err := comeBack(t, conn, other, e)
		servertest.WantCode(t, err, codes.Unauthenticated, "countersign token create --agent", "join_token_file")
		if said != "" && err.Error() != said {
			t.Errorf("%s is told %q, another %q", name, err, said)
		}
		said = err.Error()
	}
	if _, err := world.Attest(t, conn, world.ByJoin(unspent, public)); err != nil {
		t.Errorf("the token was spent: %v", err)
	}
	_, err = comeBack(t, conn, other, byID(svid.SpiffeId, public)) // the key is public, its proof is not
	servertest.WantCode(t, err, codes.Unauthenticated, "The signature on the challenge cannot be verified")
	_, err = comeBack(t, conn, key, byID(svid.SpiffeId, []byte("garbage")))
	servertest.WantCode(t, err, codes.InvalidArgument, "persistent key")
	_, err = comeBack(t, conn, key, byID("", public))
	servertest.WantCode(t, err, codes.InvalidArgument)
	_, err = comeBack(t, conn, key, &nodev1.AttestRequest_Lasting{
		Key: public, Name: &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: "short"},
	})
	servertest.WantCode(t, err, codes.InvalidArgument, "join token's secret")
	w.WantNoSecrets(t, err, secret, none, unspent)
	if n := w.Server.Stats().Attestations[node.EvidenceLasting]; n.Accepted != 2 || n.Refused != 11 {
		t.Errorf("counted: %+v", n)
	}

	if err := w.State.BanAgent(servertest.Context(t), svid.SpiffeId); err != nil {
		t.Fatal(err)
	}
	_, err = comeBack(t, conn, key, byID(svid.SpiffeId, public))
	servertest.WantCode(t, err, codes.PermissionDenied, "is banned", "countersign token create --agent")
	evicted, _, _, key, public := joined(t, w)
	if err := w.State.EvictAgent(servertest.Context(t), evicted.SpiffeId); err != nil {
		t.Fatal(err)
	}
	_, err = comeBack(t, conn, key, byID(evicted.SpiffeId, public))
	servertest.WantCode(t, err, codes.Unauthenticated, "evicted", "countersign token create --agent")
}

// TestLastingKeyWhileBehind: a member that may have missed a ban asks the leader first. Without a leader, it admits
// known agents as long as it issues, and gives unknown ones no final refusal.
func TestLastingKeyWhileBehind(t *testing.T) {
	var barrier func(context.Context) error
	w := world.New(t, func(c *server.Config) {
		c.Cluster.ReadBarrier = func(ctx context.Context) error {
			if barrier != nil {
				return barrier(ctx)
			}
			return nil
		}
	}).Start(t)
	conn := w.Dial(t, nil)
	svid, _, _, key, public := joined(t, w)
	late, _, _, lateKey, latePublic := joined(t, w)
	barrier = func(ctx context.Context) error { return w.State.BanAgent(ctx, svid.SpiffeId) } // it hears of the ban
	_, err := comeBack(t, conn, key, byID(svid.SpiffeId, public))
	servertest.WantCode(t, err, codes.PermissionDenied, "is banned")

	barrier = func(context.Context) error { return fmt.Errorf("%w: no leader", identity.ErrUnavailable) }
	if _, err := comeBack(t, conn, lateKey, byID(late.SpiffeId, latePublic)); err != nil {
		t.Errorf("one that is known is kept out for want of a leader: %v", err)
	}
	for _, id := range []string{late.SpiffeId, late.SpiffeId + "x"} {
		_, err = comeBack(t, conn, key, byID(id, public))
		servertest.WantCode(t, err, codes.Unavailable, "no leader")
	}
	w.Stale.Store(int64(2 * time.Hour))
	_, err = comeBack(t, conn, lateKey, byID(late.SpiffeId, latePublic))
	servertest.WantCode(t, err, codes.Unavailable, "max_staleness")
	barrier = func(context.Context) error { return errors.New("a fault") }
	w.Stale.Store(0)
	_, err = comeBack(t, conn, lateKey, byID(late.SpiffeId, latePublic))
	servertest.WantCode(t, err, codes.Internal)
}

// TestRenewRecordsLastingKey is an agent that was admitted by the release before: its key gets on record once, and no
// other does.
func TestRenewRecordsLastingKey(t *testing.T) {
	w := world.New(t).Start(t)
	a, cert := w.Agent(t, "old", "node-1")
	key, public := lastingKey(t)
	other, otherPublic := lastingKey(t)
	client := nodev1.NewNodeClient(w.Dial(t, cert))
	renew := func(lasting []byte) *nodev1.AgentSVID {
		t.Helper()
		_, pub := servertest.NewKey(t)
		svid, err := client.Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub, LastingKey: lasting})
		if err != nil {
			t.Fatal(err)
		}
		return svid
	}
	w.State.Log.Fail(fmt.Errorf("%w: no leader", identity.ErrUnavailable))
	if got := renew(public); got.KeyOnRecord || got.KeyRefused != "" {
		t.Errorf("without a leader: %v", got)
	}
	w.State.Log.Fail(nil)
	if got := renew(nil); got.KeyOnRecord || got.KeyRefused != "" {
		t.Errorf("an older agent: %v", got)
	}
	if got := renew(public); !got.KeyOnRecord {
		t.Errorf("with a leader: %v", got)
	}
	revision := w.State.Revision()
	if got := renew(public); !got.KeyOnRecord || w.State.Revision() != revision {
		t.Errorf("again: %v, at revision %d after %d", got, w.State.Revision(), revision)
	}
	got := renew(otherPublic)
	for _, word := range []string{
		"different persistent key", "countersign token create --agent --kube-node c1/node-1",
		"countersign agent evict " + a.ID,
	} {
		if got.KeyOnRecord || !strings.Contains(got.KeyRefused, word) {
			t.Errorf("another key: %v does not say %q", got, word)
		}
	}
	conn := w.Dial(t, nil)
	_, err := comeBack(t, conn, other, byID(a.ID, otherPublic))
	servertest.WantCode(t, err, codes.Unauthenticated)
	if _, err := comeBack(t, conn, key, byID(a.ID, public)); err != nil {
		t.Error(err)
	}
	_, pub := servertest.NewKey(t)
	_, err = client.Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub, LastingKey: []byte("garbage")})
	servertest.WantCode(t, err, codes.InvalidArgument, "persistent key")
}

// TestNoLastingKeyForOthers: the thief of an SVID cannot register a lasting key for an agent that needs none.
func TestNoLastingKeyForOthers(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	svidKey, pub := servertest.NewKey(t)
	key, public := lastingKey(t)
	begin := world.ByKube(w.PodToken(t,
		world.Pod{Namespace: "countersign", Account: "agent", Name: "agent-x", Node: "node-7"}), world.Cluster, pub)
	begin.LastingKey = public
	svid, err := world.Attest(t, w.Dial(t, nil), begin)
	if err != nil || svid.KeyOnRecord {
		t.Fatalf("%v, %v", svid, err)
	}
	client := nodev1.NewNodeClient(w.Dial(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: svidKey}))
	got, err := client.Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub, LastingKey: public})
	if err != nil || got.KeyOnRecord || !strings.Contains(got.KeyRefused, "kube") {
		t.Errorf("%v, %v", got, err)
	}
	_, err = comeBack(t, w.Dial(t, nil), key, byID(svid.SpiffeId, public))
	servertest.WantCode(t, err, codes.Unauthenticated)
}
