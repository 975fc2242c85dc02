package admission

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ecdsa"
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

var errBroken = errors.New("the disk is broken")

// faultyState is the real state, with failing writes and with each kind of ban on its own.
type faultyState struct {
	*storetest.State
	writeErr                  error
	nodeBanned, machineBanned bool
}

func (f *faultyState) NodeBanned(string, string) bool            { return f.nodeBanned }
func (f *faultyState) BannedWith(*identity.Agent) (string, bool) { return "other", f.machineBanned }

func (f *faultyState) PutAgent(ctx context.Context, a identity.Agent) (identity.Agent, error) {
	if f.writeErr != nil {
		return identity.Agent{}, f.writeErr
	}
	return f.State.PutAgent(ctx, a)
}

func (f *faultyState) PutAgentKey(ctx context.Context, id string, key []byte) error {
	if f.writeErr != nil {
		return f.writeErr
	}
	return f.State.PutAgentKey(ctx, id, key)
}

// applicant is an agent with a valid join token, its Attest stream, and the member that it calls.
type applicant struct {
	*servertest.Member
	nodev1.Node_AttestServer
	rpc.Policy
	service *Service
	faults  *faultyState

	unready, barrierErr, accessErr, callerErr, sendErr error

	secret    string
	key       *ecdsa.PrivateKey // the persistent key
	begin     *nodev1.AttestRequest_Begin
	challenge []byte
	svid      *nodev1.AgentSVID
}

// withApplicant runs a subtest on a fake clock, so that no timeout of the service can pass.
func withApplicant(t *testing.T, name string, test func(*testing.T, *applicant)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			m := servertest.NewMember(t).WithAuthorities()
			a := &applicant{Member: m, faults: &faultyState{State: m.State}, begin: &nodev1.AttestRequest_Begin{}}
			server, err := rpc.New(rpc.Config{
				Policy: a, Audit: m.Audit, ReadBarrier: m.Cluster.ReadBarrier, Revision: m.State.Revision,
				Now: m.Self.Now, Log: m.Self.Log,
				AdmitChange: func(context.Context) error { return nil },
			})
			m.State.Must(err)
			a.service = New(Config{
				Self: m.Self, State: a.faults, CA: m.CA, RPC: server, Audit: m.Audit, Access: a, Ledger: a,
				Issuer: namedTokens{}, Ready: func() error { return a.unready },
				KeepsAgents: func() bool { return false },
				ReadBarrier: func(context.Context) error { return a.barrierErr },
			})
			a.key, a.begin.LastingKey = servertest.NewKey(t)
			_, a.begin.PublicKey = servertest.NewKey(t)
			a.showUnknownToken()
			m.State.Must(a.storeToken("first"))
			test(t, a)
		})
	})
}

func (a *applicant) showUnknownToken() {
	a.secret, _ = node.NewSecret()
	a.begin.Evidence = &nodev1.AttestRequest_Begin_JoinToken{JoinToken: a.secret}
}

func (a *applicant) storeToken(id string) error {
	return a.State.CreateJoinToken(a.Context(), identity.JoinToken{
		ID: id, Hash: node.HashSecret(a.secret), Purpose: identity.JoinAgent, ExpiresAt: a.Now.Add(time.Hour),
	})
}

func (a *applicant) RecordSent(string, time.Time)     {}
func (a *applicant) CheckAgent(*identity.Agent) error { return a.accessErr }
func (a *applicant) Context() context.Context         { return a.as(nil) }

func (a *applicant) as(agent *identity.Agent) context.Context {
	return rpc.WithCall(a.T.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: agent})
}

func (a *applicant) Admit(context.Context, rpc.Caller, authn.Door) (authn.Verdict, error) {
	return authn.Verdict{}, a.callerErr
}

func (a *applicant) Send(r *nodev1.AttestResponse) error {
	a.challenge, a.svid = r.GetChallenge(), r.GetSvid()
	return a.sendErr
}

func (a *applicant) Recv() (*nodev1.AttestRequest, error) {
	if a.challenge == nil {
		return &nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: a.begin}}, nil
	}
	e := a.begin.GetLasting()
	proof, err := node.SignLasting(a.key, a.challenge, a.begin.PublicKey, cmp.Or(e.GetJoinToken(), e.GetSpiffeId()))
	return &nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: proof}}, err
}

func (a *applicant) wantAttest(want error) {
	a.T.Helper()
	a.svid = nil
	if err := a.service.Attest(a); !errors.Is(err, want) || (a.svid != nil) != (want == nil) {
		a.T.Fatalf("got the error %v and an SVID: %t, want the error %v", err, a.svid != nil, want)
	}
}

func TestWhoMayJoin(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*applicant)
		want   error
	}{
		"a valid token":     {func(*applicant) {}, nil},
		"no need to ask":    {func(a *applicant) { a.barrierErr = errBroken }, nil},
		"a revoked SVID":    {func(a *applicant) { a.callerErr = revocation.ErrRevoked }, nil},
		"an unready member": {func(a *applicant) { a.unready = errBroken }, errBroken},
		"no request":        {func(a *applicant) { a.begin = nil }, identity.ErrInvalid},
		"no evidence":       {func(a *applicant) { a.begin.Evidence = nil }, identity.ErrInvalid},
		"no public key":     {func(a *applicant) { a.begin.PublicKey = nil }, identity.ErrInvalid},
		"an unknown token":  {(*applicant).showUnknownToken, access.ErrNoToken},
		"an expired token":  {func(a *applicant) { a.Jump(2 * time.Hour) }, identity.ErrUnauthenticated},

		"a malformed persistent key": {func(a *applicant) { a.begin.LastingKey = []byte("x") }, identity.ErrInvalid},
		"a malformed token": {func(a *applicant) {
			a.begin.Evidence = &nodev1.AttestRequest_Begin_JoinToken{JoinToken: "x"}
		}, identity.ErrInvalid},
		"a forged token of a pod": {func(a *applicant) {
			a.begin.Evidence = &nodev1.AttestRequest_Begin_KubeToken{KubeToken: "forged"}
		}, identity.ErrUnauthenticated},
		"a token that only the leader knows": {func(a *applicant) {
			a.showUnknownToken()
			a.service.cfg.ReadBarrier = func(context.Context) error { return a.storeToken("second") }
		}, nil},
		"an unknown token without a leader": {func(a *applicant) {
			a.showUnknownToken()
			a.barrierErr = identity.ErrUnavailable
		}, identity.ErrUnavailable},
	} {
		withApplicant(t, name, func(t *testing.T, a *applicant) {
			c.change(a)
			a.wantAttest(c.want)
			if got := len(a.Audit.Find(audit.AttestNode, audit.Attempted)); c.want != nil && got > 0 {
				t.Errorf("got %d attempts to spend the token, want none", got)
			}
		})
	}
}

func TestJoiningRecordsTheKey(t *testing.T) {
	withApplicant(t, "after an outage", func(t *testing.T, a *applicant) {
		a.faults.machineBanned = true // an operator's token overrides that
		a.State.Log.Fail(identity.ErrUnavailable)
		a.wantAttest(identity.ErrUnavailable)
		a.State.Log.Fail(nil)
		a.wantAttest(nil)
		if !a.svid.KeyOnRecord || a.svid.Reattestable {
			t.Errorf("got key on record = %t and reattestable = %t, want true and false",
				a.svid.KeyOnRecord, a.svid.Reattestable)
		}
		a.wantAttest(identity.ErrPrecondition)
	})
	withApplicant(t, "without a key", func(t *testing.T, a *applicant) {
		a.begin.LastingKey = nil
		a.wantAttest(nil)
		if a.svid.KeyOnRecord {
			t.Error("the agent is told that its key is on record, but it has sent none")
		}
	})
}

func TestWhoMayReturnWithAPersistentKey(t *testing.T) {
	type evidence = nodev1.AttestRequest_Lasting
	denied := identity.ErrDenied
	otherKey := func(a *applicant, e *evidence) { a.key, e.Key = servertest.NewKey(a.T) }
	for name, c := range map[string]struct {
		change func(*applicant, *evidence)
		want   error
	}{
		"by its ID":          {func(*applicant, *evidence) {}, nil},
		"by its spent token": {func(a *applicant, e *evidence) { e.Name = byToken(a.secret) }, nil},
		"without a leader":   {func(a *applicant, _ *evidence) { a.barrierErr = identity.ErrUnavailable }, nil},
		"a failing barrier":  {func(a *applicant, _ *evidence) { a.barrierErr = errBroken }, errBroken},
		"no audit log":       {func(a *applicant, _ *evidence) { a.Audit.Down = errBroken }, errBroken},
		"a closed stream":    {func(a *applicant, _ *evidence) { a.sendErr = io.EOF }, io.EOF},
		"a malformed token":  {func(_ *applicant, e *evidence) { e.Name = byToken("x") }, identity.ErrInvalid},
		"a malformed key":    {func(_ *applicant, e *evidence) { e.Key = []byte("x") }, identity.ErrInvalid},
		"banned":             {func(a *applicant, _ *evidence) { a.accessErr = denied }, denied},
		"an unknown ID":      {func(a *applicant, e *evidence) { e.Name = byID(a.svid.SpiffeId + "2") }, errNotKnown},
		"another key":        {otherKey, errNotKnown},
		"another key, without a leader": {func(a *applicant, e *evidence) {
			otherKey(a, e)
			a.barrierErr = identity.ErrUnavailable
		}, identity.ErrUnavailable},
		"only the public key": {
			func(a *applicant, _ *evidence) { a.key, _ = servertest.NewKey(a.T) }, identity.ErrUnauthenticated,
		},
		"a cloud instance without its token": {func(a *applicant, e *evidence) {
			instance := a.Instance("i")
			instance.ID, instance.Key = instance.ID+"2", e.Key
			a.State.Must(servertest.ErrOf(a.service.RecordAgent(a.Context(), instance)))
			e.Name = byID(instance.ID)
		}, errNotKnown},
	} {
		withApplicant(t, name, func(_ *testing.T, a *applicant) {
			a.wantAttest(nil)
			e := &evidence{Name: byID(a.svid.SpiffeId), Key: a.begin.LastingKey}
			a.begin.Evidence = &nodev1.AttestRequest_Begin_Lasting{Lasting: e}
			c.change(a, e)
			a.wantAttest(c.want)
		})
	}
}

func byID(id string) *nodev1.AttestRequest_Lasting_SpiffeId {
	return &nodev1.AttestRequest_Lasting_SpiffeId{SpiffeId: id}
}

func byToken(secret string) *nodev1.AttestRequest_Lasting_JoinToken {
	return &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: secret}
}

func (a *applicant) kubeAgent(account string) identity.Agent {
	agent, err := node.KubeAgent(a.TD, "main", "n", a.Now)
	a.State.Must(err)
	agent.KubeAccount = account
	agent, err = a.State.PutAgent(a.Context(), agent)
	a.State.Must(err)
	return agent
}

// Without a leader the store checks nothing, so the member alone must refuse.
func TestWhoIsAdmittedWithoutALeader(t *testing.T) {
	type agent = identity.Agent
	waits, denied := identity.ErrUnavailable, identity.ErrDenied
	for name, c := range map[string]struct {
		change func(*applicant, *agent)
		want   error
	}{
		"the same agent":     {func(*applicant, *agent) {}, nil},
		"no account on file": {func(a *applicant, _ *agent) { a.kubeAgent("") }, nil},
		"the same instance":  {func(a *applicant, e *agent) { *e = a.Instance("i") }, nil},
		"another account":    {func(_ *applicant, e *agent) { e.KubeAccount = "ns/other" }, waits},
		"another kind":       {func(_ *applicant, e *agent) { e.Kind = node.KindX509Pop }, waits},
		"another cluster":    {func(_ *applicant, e *agent) { e.KubeCluster = "other" }, waits},
		"another node":       {func(_ *applicant, e *agent) { e.KubeNode = "other" }, waits},
		"other selectors":    {func(_ *applicant, e *agent) { e.Selectors = nil }, waits},
		"another provider":   {func(_ *applicant, e *agent) { e.Provider = "other" }, waits},
		"a newer provider":   {func(_ *applicant, e *agent) { e.ProviderSince++ }, waits},
		"another failure":    {func(a *applicant, _ *agent) { a.faults.writeErr = errBroken }, errBroken},
		"no audit log":       {func(a *applicant, _ *agent) { a.Audit.Down = errBroken }, errBroken},
		"a banned machine":   {func(a *applicant, _ *agent) { a.faults.machineBanned = true }, denied},
		"a banned node":      {func(a *applicant, _ *agent) { a.faults.nodeBanned = true }, denied},
		"a banned agent": {
			func(a *applicant, e *agent) { a.State.Must(a.State.BanAgent(a.Context(), e.ID)) }, denied,
		},
		"an instance with another key": {func(a *applicant, e *agent) {
			*e = a.Instance("i")
			e.Key = a.begin.LastingKey
		}, denied},
		"an instance that was taken meanwhile": {func(a *applicant, e *agent) {
			*e, a.faults.writeErr = a.Instance("i"), identity.ErrExists
		}, denied},
	} {
		withApplicant(t, name, func(t *testing.T, a *applicant) {
			evidence := a.kubeAgent("ns/agent")
			a.faults.writeErr = identity.ErrUnavailable
			c.change(a, &evidence)
			if _, err := a.service.readmit(a.Context(), evidence, 0); !errors.Is(err, c.want) {
				t.Errorf("got the error %v, want %v", err, c.want)
			}
		})
	}
}

func TestKnowingTheRevisionEvadesNoBan(t *testing.T) {
	for name, ban := range map[string]func(*applicant){
		"of the node":    func(a *applicant) { a.faults.nodeBanned = true },
		"of the machine": func(a *applicant) { a.faults.machineBanned, a.accessErr = true, identity.ErrDenied },
	} {
		withApplicant(t, name, func(t *testing.T, a *applicant) {
			agent := a.kubeAgent("ns/agent")
			a.Jump(instanceTokenAge) // which matters only to a cloud instance
			a.faults.writeErr = errBroken
			if _, err := a.service.readmit(a.Context(), agent, agent.Revision); err != nil {
				t.Fatalf("before the ban: got the error %v, want the agent admitted without a write", err)
			}
			ban(a)
			if _, err := a.service.readmit(a.Context(), agent, agent.Revision); !errors.Is(err, identity.ErrDenied) {
				t.Errorf("after the ban: got the error %v, want a denial", err)
			}
		})
	}
}

// Whoever has stolen an agent's SVID must not be able to register a key to return with.
func TestWhichKeyARenewalRegisters(t *testing.T) {
	type agent = identity.Agent
	const onRecord, keyRefused, unrecorded = "on record", "refused", "not recorded"
	failing := func(err error) func(*applicant, *agent) {
		return func(a *applicant, _ *agent) { a.faults.writeErr = err }
	}
	for name, c := range map[string]struct {
		change func(*applicant, *agent)
		want   string
		err    error
	}{
		"its first key":       {func(*applicant, *agent) {}, onRecord, nil},
		"the same key":        {func(a *applicant, e *agent) { e.Key = a.begin.LastingKey }, onRecord, nil},
		"a second key":        {func(a *applicant, e *agent) { e.Key = a.begin.PublicKey }, keyRefused, nil},
		"a Kubernetes node":   {func(a *applicant, e *agent) { *e = a.kubeAgent("") }, keyRefused, nil},
		"an instance's other": {func(a *applicant, e *agent) { *e = a.Instance("i") }, keyRefused, nil},
		"no key":              {func(a *applicant, _ *agent) { a.begin.LastingKey = nil }, unrecorded, nil},
		"a lost race":         {failing(identity.ErrExists), keyRefused, nil},
		"no leader":           {failing(identity.ErrUnavailable), unrecorded, nil},
		"banned meanwhile":    {failing(identity.ErrDenied), unrecorded, identity.ErrDenied},
		"no audit log":        {func(a *applicant, _ *agent) { a.Audit.Down = errBroken }, unrecorded, errBroken},
		"an instance's own": {func(a *applicant, e *agent) {
			*e = a.Instance("i")
			a.begin.LastingKey = e.Key
		}, onRecord, nil},
		"a malformed key, without a leader": {func(a *applicant, _ *agent) {
			a.begin.LastingKey, a.faults.writeErr = []byte("x"), identity.ErrUnavailable
		}, unrecorded, identity.ErrInvalid},
		"no key for the SVID": {
			func(a *applicant, _ *agent) { a.begin.PublicKey = nil }, unrecorded, identity.ErrInvalid,
		},
		"an SVID that was revoked meanwhile": {func(a *applicant, _ *agent) {
			a.begin.LastingKey, a.callerErr = nil, revocation.ErrRevoked
		}, unrecorded, identity.ErrUnavailable},
	} {
		withApplicant(t, name, func(t *testing.T, a *applicant) {
			caller := a.Node("a")
			c.change(a, &caller)
			registers := c.want == onRecord && len(caller.Key) == 0
			svid, err := a.service.Renew(a.as(&caller),
				&nodev1.RenewRequest{PublicKey: a.begin.PublicKey, LastingKey: a.begin.LastingKey})
			got := unrecorded
			if svid.GetKeyOnRecord() {
				got = onRecord
			} else if svid.GetKeyRefused() != "" {
				got = keyRefused
			}
			if got != c.want || !errors.Is(err, c.err) {
				t.Errorf("got the key %s and the error %v, want %s and %v", got, err, c.want, c.err)
			}
			stored, _ := a.State.Agent(caller.ID)
			if registers && !bytes.Equal(stored.Key, a.begin.LastingKey) {
				t.Errorf("got the stored key %x, want %x", stored.Key, a.begin.LastingKey)
			}
			if c.want != onRecord && len(stored.Key) > 0 && bytes.Equal(stored.Key, a.begin.LastingKey) {
				t.Error("got the key stored, want the record unchanged")
			}
			if want := caller.Kind != node.KindJoin; err == nil && svid.Reattestable != want {
				t.Errorf("got reattestable = %t, want %t", svid.Reattestable, want)
			}
		})
	}
}

// A renewal extends the agent's connection, so it must not succeed without a new SVID.
func TestRenewalFailsIfNothingIsSigned(t *testing.T) {
	withApplicant(t, "the authority is tainted meanwhile", func(t *testing.T, a *applicant) {
		caller := a.Node("a")
		renew := func(want error, wantFailures int) {
			t.Helper()
			svid, err := a.service.Renew(a.as(&caller), &nodev1.RenewRequest{PublicKey: a.begin.PublicKey})
			if !errors.Is(err, want) || (svid != nil) != (want == nil) {
				t.Errorf("got the error %v and a response: %t, want the error %v", err, svid != nil, want)
			}
			if got := len(a.Audit.Find(audit.RenewAgent, audit.Failed)); got != wantFailures {
				t.Errorf("got %d audit records of a failure, want %d", got, wantFailures)
			}
		}
		renew(nil, 0)
		tainted := slices.Clone(a.State.Authorities())
		for i := range tainted {
			tainted[i].State = identity.AuthorityTainted
		}
		// The renewal is audited after the SVID is prepared, and before it is signed.
		a.Audit.Before = func(audit.Event) { a.State.Must(a.CA.SetAuthorities(tainted, servertest.FakeOpen)) }
		renew(identity.ErrUnavailable, 1)
	})
}

// If an agent is evicted and attests again, its old SVID must not be renewed into one of the new record.
func TestSVIDNamesTheRecordThatAdmittedTheAgent(t *testing.T) {
	withApplicant(t, "a Kubernetes node", func(t *testing.T, a *applicant) {
		evicted := a.kubeAgent("ns/agent")
		check := func(action audit.Action, want identity.Agent) {
			t.Helper()
			svid, _, err := a.service.agentSVID(a.Context(), action, &evicted, a.key.Public())
			a.State.Must(err)
			if digest := authn.AgentDigests(&want); len(digest) == 0 || !bytes.Contains(svid.Chain[0], digest) {
				t.Errorf("%s: got an SVID without the digest %x, want generation %d", action, digest, want.Generation)
			}
		}
		a.State.Must(a.State.EvictAgent(a.Context(), evicted.ID))
		check(audit.AttestNode, evicted)
		current := a.kubeAgent("ns/agent")
		if digest := authn.AgentDigests(&current); bytes.Equal(digest, authn.AgentDigests(&evicted)) {
			t.Fatalf("got the digest %x for both records, want different digests", digest)
		}
		check(audit.AttestNode, current)
		check(audit.RenewAgent, evicted)
	})
}

// provenFacts stands in for the verifier of Kubernetes nodes.
type provenFacts struct {
	node.KubeVerifier
	facts node.Facts
}

func (v *provenFacts) Verify(context.Context, node.Request) (node.Facts, error) { return v.facts, nil }

func TestVerifierCannotGiveAnotherKindsSelectors(t *testing.T) {
	withApplicant(t, "a Kubernetes node", func(t *testing.T, a *applicant) {
		v := &provenFacts{facts: node.Facts{Name: []string{"main", "n"}, KubeCluster: "main", KubeNode: "n"}}
		a.service.methods[node.KindKube] = a.service.verifiedBy(v)
		a.begin.Evidence = &nodev1.AttestRequest_Begin_KubeToken{}
		a.wantAttest(nil)
		if !a.svid.Reattestable {
			t.Error("got an agent that cannot attest again, want one that can")
		}
		v.facts.Selectors, a.faults.writeErr = []string{"agent:x509-cn:admin"}, identity.ErrUnavailable
		a.wantAttest(identity.ErrInvalid)
	})
}
