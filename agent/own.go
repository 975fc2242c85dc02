package agent

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/pace"
	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// ownSVID is the agent's own identity; immutable.
type ownSVID struct {
	id           spiffeid.ID
	chain        [][]byte
	key          []byte // PKCS #8 DER
	reattestable bool
	notAfter     time.Time
	renewAt      time.Time
	authority    string // the ID of its X.509 authority
	tls          *tls.Certificate
}

// newOwnSVID verifies an SVID from a member or from the state dir.
func newOwnSVID(t *trust, id string, chain [][]byte, key keyPair, reattestable bool, now time.Time) (*ownSVID, error) {
	svid, err := t.verifySVID(chain, key.public, now)
	if err != nil {
		return nil, fmt.Errorf("checking the agent's SVID: %w", err)
	}
	got, leaf := svid.id, svid.leaf
	if got.String() != id || identity.RoleOf(got) != identity.RoleAgent {
		return nil, fmt.Errorf("checking the agent's SVID: %w: it is for %s, announced as %q: want an agent's ID",
			errAnswer, got, id)
	}
	signer, err := x509.ParsePKCS8PrivateKey(key.private)
	if err != nil {
		return nil, fmt.Errorf("checking the agent's SVID: parsing its key: %w", err)
	}
	return &ownSVID{
		id: got, chain: chain, key: key.private, reattestable: reattestable, notAfter: leaf.NotAfter,
		renewAt: halfLife(now, leaf.NotAfter), authority: svid.authority,
		tls: &tls.Certificate{Certificate: chain, PrivateKey: signer, Leaf: leaf},
	}, nil
}

// halfLife returns the renewal time: halfway between now and notAfter, with 10 % jitter.
func halfLife(now, notAfter time.Time) time.Time {
	earliest, within := pace.AroundHalfLife(now, notAfter)
	return earliest.Add(pace.Spread(within))
}

// live reports whether the agent can show an SVID now.
func (a *Agent) live() bool {
	if a.cfg.Pod != nil { // a sidecar presents its token instead
		return true
	}
	o := a.own.Load()
	now := wall()
	return o != nil && now.Before(o.notAfter) && !ahead(o.tls.Leaf.NotBefore, now)
}

var errBusy = fmt.Errorf("%w: its host answers, but it did not complete the handshake", identity.ErrUnavailable)

// attestBy proves the node to one member after the other until one gives an SVID. The error is a definite refusal if
// any member refused (wrapping identity.ErrDenied, ErrUnauthenticated, ErrPrecondition or ErrInvalid), else
// ErrUnavailable.
func (a *Agent) attestBy(ctx context.Context, c Credential, patience time.Duration) error {
	// The same key at every member: a repeated attestation is then recognisably the same one.
	key, err := KeyP256.makePair()
	if err != nil {
		return err
	}
	var errs []error
	for _, addr := range a.addresses() {
		err := a.attestAt(ctx, addr, c, key, patience)
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		a.link.blame(addr)
		if errors.Is(err, errBusy) { // one member may be frozen, but a second is more likely in a rush like this one
			patience = min(3*patience, maxPatience)
		}
		errs = append(errs, fmt.Errorf("member %s: %w", addr, err))
	}
	for _, err := range errs {
		if !transient(err) {
			return fmt.Errorf("attesting this node with its %s: %w", c, err)
		}
	}
	return fmt.Errorf("attesting this node with its %s: %w: %w", c, identity.ErrUnavailable, errors.Join(errs...))
}

func (a *Agent) attestAt(ctx context.Context, addr string, c Credential, key keyPair, patience time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, attestNodeTimeout)
	defer cancel()
	begin, prove, err := c.begin()
	if err != nil {
		return err
	}
	begin.PublicKey, begin.LastingKey = key.public, a.kept.publicKey()
	seen, asked, begun := make(memberSeen, 1), wall(), time.Now()
	var reached, connected atomic.Bool
	conn, err := a.dial(addr, clientTLS(a.firstContact, nil, seen), attestNodeTimeout, &reached)
	if err != nil {
		return err
	}
	defer conn.Close()
	// Give up sooner on a member that does not complete the handshake, because no token has been spent there. Members
	// are tried one by one, so a dead host must not delay the others for long. gRPC's own limit is not used
	// for that, because it would also count the time in which this process is behind.
	defer time.AfterFunc(patience, func() {
		if pace.CatchUp(ctx); !connected.Load() {
			cancel()
		}
	}).Stop()
	defer time.AfterFunc(min(patience, 2*attemptTimeout), func() {
		if pace.CatchUp(ctx); !reached.Load() {
			cancel()
		}
	}).Stop()
	stream, err := nodev1.NewNodeClient(conn).Attest(ctx)
	connected.Store(true)
	if err != nil && reached.Load() && time.Since(begun) >= patience {
		return fmt.Errorf("%w within %v", errBusy, patience)
	}
	if err != nil {
		return api.FromStatus(err)
	}
	// A failed Send says nothing: Recv has the reason.
	_ = stream.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}})
	answer, err := stream.Recv()
	if err == nil && answer.GetSvid() == nil && prove != nil {
		var proof []byte
		if proof, err = prove(answer.GetChallenge(), key.public); err != nil {
			return err
		}
		_ = stream.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: proof}})
		answer, err = stream.Recv()
	}
	if err != nil {
		return api.FromStatus(err)
	}
	if err := a.installOwn(answer.GetSvid(), key, seen.trustDomain(), true); err != nil {
		return err
	}
	a.clock.answered(a.own.Load().tls.Leaf.NotBefore, asked, wall())
	a.link.admittedAfter(time.Since(begun))
	a.log.Info("agent is attested", "credential", c.String())
	return nil
}

// firstContact returns the trust anchors for members while the agent presents no SVID.
func (a *Agent) firstContact() contact {
	return contact{td: a.trustDomain(), trust: a.newest(), ended: true, pin: a.contactPin(), roots: a.cfg.Roots}
}

// contactPin prefers the pin of the newest join token, because the configured pin's authority may have been retired.
func (a *Agent) contactPin() string {
	if t := a.token.Load(); t != nil && t.Pin != "" {
		return t.Pin
	}
	return a.cfg.Pin
}

// newest returns the current trust. Until a member has answered, it falls back to the trust from before the reboot,
// which only verifies members and is never served.
func (a *Agent) newest() *trust {
	if t := a.trust.Load(); t != nil {
		return t
	}
	return a.before
}

// trustDomain is the configured one, or the one learnt; zero before that.
func (a *Agent) trustDomain() spiffeid.TrustDomain {
	if t := a.newest(); t != nil {
		return t.td
	}
	return a.cfg.TrustDomain
}

// installOwn verifies and installs the agent's own SVID. With afresh, the bundle may start a new history, as at first
// contact. Otherwise it cannot be older than the current one.
func (a *Agent) installOwn(s *nodev1.AgentSVID, key keyPair, td spiffeid.TrustDomain, afresh bool) error {
	if s == nil {
		return fmt.Errorf("%w: no SVID in it", errAnswer)
	}
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	old := a.newest()
	t := old
	if s.Bundle != nil || old == nil {
		b, err := api.BundleFromWire(s.Bundle)
		if err != nil {
			return fmt.Errorf("%w: %w", errAnswer, err)
		}
		base := old
		if old != nil && (afresh && !sharesAuthority(old.own, b)) {
			base = nil // another root, vouched for by the pin: the cluster was made anew
		}
		var federated []*identity.Bundle
		if base != nil {
			federated = base.federated()
		}
		if t, err = newTrust(base, td, b, federated); err != nil {
			return fmt.Errorf("%w: %w", errAnswer, err)
		}
	}
	o, err := newOwnSVID(t, s.SpiffeId, s.Chain, key, s.Reattestable, wall())
	if err != nil {
		return err
	}
	if t.ending[o.authority].Tainted { // the member that answered does not know yet
		o.renewAt = wall().Add(lagging)
	}
	a.own.Store(o)
	a.setTrust(t)
	a.cache.ownChanged()
	if a.state != nil {
		a.cache.markOwn()
	}
	a.log.Info("agent has an SVID", "id", o.id, "expires", o.notAfter)
	if a.kept.answered(s); s.KeyRefused != "" {
		a.log.Warn("the agent's lasting key will not let it in again", "error", s.KeyRefused)
	}
	return nil
}

func sharesAuthority(a, b *identity.Bundle) bool {
	for _, x := range a.X509 {
		for _, y := range b.X509 {
			if bytes.Equal(x, y) {
				return true
			}
		}
	}
	return false
}

// setTrust installs t and notifies every stream. The caller holds trustMu.
func (a *Agent) setTrust(t *trust) {
	old := a.trust.Load()
	if old == t {
		return
	}
	if old != nil && !sharesAuthority(old.own, t.own) { // the cluster was made anew
		a.beginHistory(0)
		a.relay.BeginHistory()
	}
	a.expectTaint(old, t)
	a.trust.Store(t)
	a.kept.wake.Notify()
	a.cache.bundlesChanged()
	a.replaceDistrusted(t)
}

// replaceDistrusted replaces everything that the bundle no longer trusts: workloads' SVIDs, the agent's own SVID, and
// cached JWT-SVIDs.
func (a *Agent) replaceDistrusted(t *trust) {
	now := wall()
	a.cache.replaceDistrusted(t, now)
	for id, e := range t.ending {
		if _, jwt := t.own.JWT[id]; jwt && e.Tainted {
			a.jwts.Purge() // the cheapest way to hand out none of its tokens
		}
	}
	o := a.own.Load()
	if o == nil {
		return
	}
	g := &distrustCheck{t: t, now: now, known: map[*byte]bool{}}
	if up, within := g.anyDistrusted([]identity.X509SVID{
		{Chain: o.chain, Authority: o.authority, NotBefore: o.tls.Leaf.NotBefore, NotAfter: o.notAfter},
	}); up {
		sooner := *o
		if at := now.Add(pace.Spread(within)); at.Before(o.renewAt) {
			sooner.renewAt = at
			if a.own.CompareAndSwap(o, &sooner) {
				a.ownSooner.Notify()
			}
		}
	}
}

// applyBundles applies pushed bundles. It reports whether the push is older than the current bundle, in which case it
// also ignores the federated bundles.
func (a *Agent) applyBundles(m *nodev1.State_Bundles) (stale bool, err error) {
	b, err := api.BundleFromWire(m.Own)
	if err != nil {
		return false, err
	}
	others := make([]*identity.Bundle, len(m.Federated))
	for i, f := range m.Federated {
		if others[i], err = api.BundleFromWire(f); err != nil {
			return false, err
		}
	}
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	old := a.trust.Load()
	if a.cfg.Pod != nil && old != nil && a.recontact.Load() && !sharesAuthority(old.own, b) {
		old = nil // another root, vouched for by what is configured: the cluster was made anew
	}
	switch {
	case old == nil: // of a pod, at first contact
	case b.Sequence < old.own.Sequence:
		others = old.federated()
	default:
		others = append(others, a.unmentionedBundles(old, others, m.FederatesWith)...)
	}
	t, err := newTrust(old, a.cfgDomain(old), b, others)
	if err != nil {
		return false, err
	}
	a.setTrust(t)
	return b.Sequence < t.own.Sequence, nil
}

func (a *Agent) cfgDomain(t *trust) spiffeid.TrustDomain {
	if t != nil {
		return t.td
	}
	return a.cfg.TrustDomain
}

// renewOwn gets a new SVID for the agent's own ID over the session.
func (a *Agent) renewOwn(ctx context.Context, s *session) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout+a.leisure())
	defer cancel()
	defer context.AfterFunc(s.stream.Context(), cancel)() // a failover must not wait for this call
	key, err := KeyP256.makePair()
	if err != nil {
		return err
	}
	asked := wall()
	answer, err := nodev1.NewNodeClient(s.conn).Renew(ctx,
		&nodev1.RenewRequest{PublicKey: key.public, LastingKey: a.kept.publicKey()})
	if err != nil {
		return fmt.Errorf("renewing the agent's SVID: %w", api.FromStatus(err))
	}
	old := a.own.Load()
	if answer.SpiffeId != old.id.String() {
		return fmt.Errorf("renewing the agent's SVID: %w: it is for %q, not for %s", errAnswer, answer.SpiffeId, old.id)
	}
	if err := a.installOwn(answer, key, a.trustDomain(), false); err != nil {
		return err
	}
	a.clock.answered(a.own.Load().tls.Leaf.NotBefore, asked, wall())
	return nil
}
