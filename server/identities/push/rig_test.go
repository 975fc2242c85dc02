package push

import (
	"context"
	"crypto/x509"
	"io"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/servertest"
)

const db, web = "spiffe://example.org/shop/db", "spiffe://example.org/shop/web"

// rig is a Service on synctest's clock. Its rules are a list, so that a test can have 100,000 at once.
type rig struct {
	state.Reader
	*Service
	t      *testing.T
	member *servertest.Member
	pods   fakePods

	lock     sync.Mutex
	list     []*identity.Intention
	revision uint64
	readings int
	revoked  *revocation.Set
}

func withRig(t *testing.T, test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		m := servertest.NewMember(t).WithAuthorities()
		m.Self.Now = time.Now
		r := &rig{Reader: m.State, t: t, member: m, revision: 10}
		r.Service = New(Config{
			Self: m.Self, State: r, Issuer: storeIssuer{state: m.State}, Partners: r, Audit: m.RPC, Steady: time.Now,
			AgentChanged: func() {}, Pods: &r.pods, WorkloadOf: issuance.WorkloadOf,
		})
		test(t, r)
	})
}

func (r *rig) FederatedToWire([]string) ([]*workloadv1.Bundle, []string) { return nil, nil }

func (r *rig) Revision() uint64 {
	r.lock.Lock()
	defer r.lock.Unlock()
	return r.revision
}

func (r *rig) IntentionSet(id string) ([]*identity.Intention, uint64) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.readings++
	other := func(x *identity.Intention) bool { return !x.To.Matches(id) }
	return slices.DeleteFunc(slices.Clone(r.list), other), r.revision
}

// change replaces all rules at the next revision.
func (r *rig) change(c identity.Change, list ...*identity.Intention) {
	r.lock.Lock()
	r.list = list
	r.revision++
	r.lock.Unlock()
	r.Apply([]identity.Change{c})
	synctest.Wait()
}

func (r *rig) add(to identity.Pattern) {
	rule := &identity.Intention{ID: "r", From: web, To: to, Action: identity.Deny, Note: "n", ManagedBy: "m"}
	r.change(identity.Change{NewIntention: rule}, append(r.list, rule)...)
}

// proofBy has a member issue an SVID for an hour, and proves it for the holder.
func proofBy(m *servertest.Member, id, holder string) *nodev1.Proof {
	key, _ := servertest.NewKey(m.T)
	p, err := m.CA.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromString(id), PublicKey: key.Public(), TTL: time.Hour,
	})
	m.State.Must(err)
	svid, err := p.Issue()
	m.State.Must(err)
	svid.Key, err = x509.MarshalPKCS8PrivateKey(key)
	m.State.Must(err)
	proof, err := api.NewProof(&svid, holder)
	m.State.Must(err)
	return proof
}

// peer is an agent's stream, without any buffer.
type peer struct {
	grpc.ServerStream
	rig     *rig
	name    string
	session *Session
	ctx     context.Context
	hangUp  func()
	in      chan *nodev1.SyncRequest
	out     chan *nodev1.SyncResponse
}

func (r *rig) connect(name string) *peer { return r.connectWith(name, &nodev1.Hello{Version: "test"}) }

// connectWith opens a stream, and reads the state and the revocations with which it begins.
func (r *rig) connectWith(name string, hello *nodev1.Hello) *peer {
	p := r.open(name, hello)
	if m := p.next(); m.GetRevocations() == nil {
		r.t.Fatalf("got %v after the state, want the revocations", m)
	}
	return p
}

// open opens a stream, and reads the state.
func (r *rig) open(name string, hello *nodev1.Hello) *peer {
	ctx, cancel := context.WithCancel(r.t.Context())
	p := &peer{
		rig: r, name: name, ctx: ctx, hangUp: func() { cancel(); synctest.Wait() },
		in: make(chan *nodev1.SyncRequest), out: make(chan *nodev1.SyncResponse),
	}
	sess, err := r.openSession(rpc.Caller{}, name, hello)
	r.member.State.Must(err)
	p.session = sess
	go func() {
		defer cancel()
		defer r.RemoveSession(sess)
		end := r.cfg.Now().Add(1000 * time.Hour)
		r.serveStream(p, sess, func() time.Time { return end }, nil)
	}()
	if got := p.next().GetState().GetHolder(); got != name {
		r.t.Fatalf("the member calls the agent %q", got)
	}
	return p
}

func (p *peer) Context() context.Context { return p.ctx }

func (p *peer) Send(m *nodev1.SyncResponse) error {
	select {
	case p.out <- m:
		return nil
	case <-p.ctx.Done():
		return p.ctx.Err()
	}
}

func (p *peer) Recv() (*nodev1.SyncRequest, error) {
	select {
	case m := <-p.in:
		return m, nil
	case <-p.ctx.Done():
		return nil, io.EOF
	}
}

// next returns the message that the member sends without any time passing, or nil.
func (p *peer) next() *nodev1.SyncResponse {
	synctest.Wait()
	select {
	case m := <-p.out:
		return m
	default:
		return nil
	}
}

func (p *peer) proofs(id string) []*nodev1.Proof {
	return []*nodev1.Proof{proofBy(p.rig.member, id, p.name)}
}

// subscribe shows the proofs, or else a new SVID. has is the agent's set, or nil.
func (p *peer) subscribe(id string, has *nodev1.Rules, proofs ...*nodev1.Proof) *nodev1.Rules {
	if proofs == nil {
		proofs = p.proofs(id)
	}
	p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Subscribe{Subscribe: &nodev1.Subscribe{
		SpiffeId: id, Proofs: proofs, Digest: has.GetDigest(), Revision: has.GetRevision(),
		BundleSequence: has.GetBundleSequence(),
	}}}
	return p.next().GetRules()
}

func (p *peer) ack(id string, revision uint64) {
	p.in <- &nodev1.SyncRequest{
		Message: &nodev1.SyncRequest_RulesAck{RulesAck: &nodev1.RulesAck{SpiffeId: id, Revision: revision}},
	}
	synctest.Wait()
}

func (p *peer) report(m *nodev1.Report) *nodev1.Recorded {
	p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Report{Report: m}}
	return p.next().GetRecorded()
}
