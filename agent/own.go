package agent

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/agent/internal/state"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
)

// live reports whether the agent can show an SVID now.
func (a *Agent) live() bool {
	if a.cfg.Pod != nil { // a sidecar presents its token instead
		return true
	}
	o := a.own.Load()
	now := a.clock.Now()
	return o != nil && now.Before(o.NotAfter) && !clock.InFuture(o.TLS.Leaf.NotBefore, now)
}

var errBusy = fmt.Errorf("%w: the member's host is reachable, but the member did not complete the handshake",
	identity.ErrUnavailable)

// attestBy proves the node to one member after the other until one gives an SVID. The error is a definite refusal if
// any member refused (wrapping identity.ErrDenied, ErrUnauthenticated, ErrPrecondition or ErrInvalid), else
// ErrUnavailable.
func (a *Agent) attestBy(ctx context.Context, members memberOrder, c Credential, timeout time.Duration) error {
	lasting := a.keyFile.Key()
	if lasting == nil && c.needsKey() { // with a key that is not on disk, a restart would lock the agent out
		return fmt.Errorf("%w: %s", identity.ErrUnavailable, strings.Join(a.keyFile.Problems(), "; "))
	}
	// The same key at every member: a repeated attestation is then recognisably the same one.
	key, err := KeyP256.makePair()
	if err != nil {
		return err
	}
	// Even a refusal moves on, because that member may be behind or have a wrong clock.
	var refusal error
	err = failover.InTurn(ctx, a.link.Dialer(), members(), failover.Always, func(addr string) error {
		err := a.attestAt(ctx, addr, c, key, lasting, timeout)
		if err == nil || ctx.Err() != nil {
			return err
		}
		a.link.Demote(addr)
		if errors.Is(err, errBusy) { // one member may be frozen, but a second is more likely overloaded too
			timeout = min(3*timeout, link.MaxConnectTimeout)
		}
		err = fmt.Errorf("member %s: %w", addr, err)
		if refusal == nil && !fault.Transient(err) {
			refusal = err
		}
		return err
	})
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case refusal != nil:
		return fmt.Errorf("attesting this node with its %s: %w", c, refusal)
	}
	return fmt.Errorf("attesting this node with its %s: %w: %w", c, identity.ErrUnavailable, err)
}

func (a *Agent) attestAt(ctx context.Context, addr string, c Credential, key trust.KeyPair, lasting *state.LastingKey,
	timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, attestNodeTimeout)
	defer cancel()
	begin, prove, err := c.begin(ctx, key.Public, lasting)
	if err != nil {
		return err
	}
	begin.PublicKey, begin.LastingKey, begin.Hostname = key.Public, a.keyFile.PublicKey(), a.cfg.Hostname
	begin.RecordRevision = a.record
	contact, asked, begun := trust.NewAttestation(a.firstContact, key), a.clock.Read(), time.Now()
	var reached, connected atomic.Bool
	conn, err := a.link.DialToAttest(addr, contact.TLS(), timeout, attestNodeTimeout, &reached)
	if err != nil {
		return err
	}
	kept := false
	defer func() {
		if !kept {
			conn.Close()
		}
	}()
	// Give up sooner on a member that does not complete the handshake, because no token has been spent there. Members
	// are tried one by one, so a dead host must not delay the others for long. gRPC's own limit is not used
	// for that, because it would also count the time in which this process is behind.
	defer time.AfterFunc(timeout, func() {
		batching.CatchUp(ctx)
		if !connected.Load() {
			cancel()
		}
	}).Stop()
	defer time.AfterFunc(min(timeout, 2*link.AttemptTimeout), func() {
		batching.CatchUp(ctx)
		if !reached.Load() {
			cancel()
		}
	}).Stop()
	stream, err := nodev1.NewNodeClient(conn).Attest(ctx)
	connected.Store(true)
	if err != nil && reached.Load() && time.Since(begun) >= timeout {
		return fmt.Errorf("%w within %v", errBusy, timeout)
	}
	if err != nil {
		return api.FromStatus(err)
	}
	// A failed Send says nothing: Recv has the reason.
	_ = stream.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}})
	answer, err := stream.Recv()
	if err == nil && answer.GetSvid() == nil && prove != nil {
		var proof []byte
		if proof, err = prove(answer.GetChallenge()); err != nil {
			return err
		}
		_ = stream.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: proof}})
		answer, err = stream.Recv()
	}
	if err != nil {
		return api.FromStatus(err)
	}
	if err := a.installOwn(answer.GetSvid(), key, contact.TrustDomain(), true); err != nil {
		return err
	}
	a.attestedAt = addr
	a.unusedCredential.Store(nil)
	a.saveCredential(c)
	a.skew.Observe(addr, a.own.Load().TLS.Leaf.NotBefore, asked, a.clock.Now())
	a.link.AdmittedAfter(time.Since(begun))
	a.log.Info("node attestation succeeded", "credential", c.String())
	if kept = answer.GetSvid().GetKeepsConnection() && contact.MayKeep(a.sessionAnchors()); kept {
		a.link.Keep(conn)
	}
	return nil
}

// sessionAnchors returns the trust anchors for the member of a session.
func (a *Agent) sessionAnchors() trust.Anchors {
	if a.cfg.Pod != nil {
		return a.podContact()
	}
	return trust.Anchors{
		Domain: a.trustDomain(), Bundles: a.bundles.Load(), Compromised: &a.compromised, Clock: &a.clock,
	}
}

// firstContact returns the trust anchors for members while the agent presents no SVID.
func (a *Agent) firstContact() trust.Anchors {
	// The cross-certificates from a configured bundle to today's root may lead through a compromised key.
	var saved *trust.Bundles
	if a.configured != nil && a.bundles.Load() == a.configured { // nothing newer was restored or received
		saved = a.before.Load()
	}
	return trust.Anchors{
		Domain: a.trustDomain(), Bundles: a.newest(), AllowExpired: true, Pin: a.contactPin(), Roots: a.cfg.Roots,
		Saved: saved, Compromised: &a.compromised, Revoked: a.cfg.Revoked, Clock: &a.clock,
		DomainFiles: a.cfg.domainFiles(),
	}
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
func (a *Agent) newest() *trust.Bundles {
	if t := a.bundles.Load(); t != nil {
		return t
	}
	return a.before.Load()
}

// TrustDomain is the configured one, or the one learnt; zero before that.
func (a *Agent) trustDomain() spiffeid.TrustDomain {
	if t := a.newest(); t != nil {
		return t.Domain
	}
	return a.cfg.TrustDomain
}

// installOwn verifies and installs the agent's own SVID. With afresh, the bundle may start a new history, as at first
// contact. Otherwise it cannot be older than the current one.
func (a *Agent) installOwn(s *nodev1.AgentSVID, key trust.KeyPair, td spiffeid.TrustDomain, afresh bool) error {
	if s == nil {
		return fmt.Errorf("%w: the response contains no SVID", fault.ErrBadResponse)
	}
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	old := a.newest()
	t := old
	if s.Bundle != nil || old == nil {
		b, err := a.ownBundle(s.Bundle)
		if err != nil {
			return fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
		}
		base := old
		if old != nil && (afresh && !trust.SharesAuthority(old.Own, b)) {
			base = nil // another root, vouched for by the pin: the cluster was made anew
		}
		var federated []*identity.Bundle
		if base != nil {
			federated = base.Federated()
		}
		if t, err = trust.NewBundles(base, td, b, federated); err != nil {
			return fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
		}
	}
	o, err := trust.NewAgentSVID(t, s.SpiffeId, s.Chain, key, s.Reattestable, a.clock.Now())
	if err != nil {
		return err
	}
	if t.Ending[o.Authority].Tainted { // the member that answered does not know yet
		o.RenewAt = a.clock.Now().Add(clock.RetryTainted)
	}
	a.own.Store(o)
	a.record = s.RecordRevision
	a.setTrust(t)
	a.cache.OwnChanged()
	a.store.OwnChanged()
	a.log.Info("agent received its own SVID", "id", o.ID, "expires", o.NotAfter)
	if a.keyFile.RecordResponse(s); s.KeyRefused != "" {
		a.log.Warn("the member did not record the agent's persistent key, so the agent cannot rejoin with it",
			"error", s.KeyRefused)
	}
	return nil
}

// renewOwnBy moves the renewal of the agent's SVID forward to at, unless o has been replaced meanwhile.
func (a *Agent) renewOwnBy(o *trust.AgentSVID, at time.Time) {
	sooner := *o
	sooner.RenewAt = at
	if at.Before(o.RenewAt) && a.own.CompareAndSwap(o, &sooner) {
		a.ownSooner.Notify()
	}
}

// renewOwn gets a new SVID for the agent's own ID over the session. kept says that the session may go on
// under the new SVID.
func (a *Agent) renewOwn(ctx context.Context, s *link.Session) (kept bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, link.CallTimeout+a.link.BackgroundSlack())
	defer cancel()
	defer context.AfterFunc(s.Stream.Context(), cancel)() // a failover must not wait for this call
	key, err := KeyP256.makePair()
	if err != nil {
		return false, err
	}
	req := &nodev1.RenewRequest{PublicKey: key.Public, LastingKey: a.keyFile.PublicKey()}
	asked, signer := a.clock.Read(), s
	answer, err := nodev1.NewNodeClient(s.Conn).Renew(ctx, req)
	if err != nil {
		return false, fmt.Errorf("renewing the agent's SVID: %w", api.FromStatus(err))
	}
	answered := a.clock.Now()
	if a.misdated(answer.Chain) {
		ask := func(ctx context.Context, other *link.Session) (bool, error) {
			better, err := nodev1.NewNodeClient(other.Conn).Renew(ctx, req)
			if err != nil || a.misdated(better.Chain) {
				return false, api.FromStatus(err)
			}
			answer, answered, signer = better, a.clock.Now(), other
			return true, nil
		}
		a.link.RetryTokenElsewhere(ctx, s, link.WrongClock, link.CallTimeout, ask)
		if signer == s && errors.Is(ctx.Err(), context.Canceled) { // the next session renews instead
			return false, fmt.Errorf("renewing the agent's SVID: %w", ctx.Err())
		}
	}
	old := a.own.Load()
	if answer.SpiffeId != old.ID.String() {
		return false, fmt.Errorf("renewing the agent's SVID: %w: the new SVID is for %q, expected %s",
			fault.ErrBadResponse, answer.SpiffeId, old.ID)
	}
	if err := a.installOwn(answer, key, a.trustDomain(), false); err != nil {
		return false, err
	}
	o := a.own.Load()
	a.skew.Observe(signer.Addr, o.TLS.Leaf.NotBefore, asked, answered)
	if answer.Agents > 0 {
		a.link.SetFleetSize(answer.Agents)
	}
	// A member that signs under an authority that is being given up is behind, or has a stolen key.
	_, ending := a.bundles.Load().Ending[o.Authority]
	return answer.KeepsConnection && !ending && s.WorthKeeping(), nil
}

// misdated is clock.Misdated for a chain that has just arrived. It leaves an invalid chain to the verification.
func (a *Agent) misdated(chain [][]byte) bool {
	if len(chain) == 0 {
		return false
	}
	leaf, err := x509.ParseCertificate(chain[0])
	return err == nil && clock.Misdated(leaf.NotBefore, leaf.NotAfter, a.clock.Now())
}
