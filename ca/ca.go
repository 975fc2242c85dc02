// Package ca signs: X.509-SVIDs with this member's own issuer, and JWT-SVIDs with the trust domain's shared key.
//
// The trust domain has one x509 authority, a self-signed root or, below an upstream, an intermediate of that. Every
// member makes itself an intermediate under it, its issuer: a P-256 key that exists only in memory, in a certificate of
// path length 0. So a member signs without the leader, and the root's key is opened only for the moment in which an
// issuer is made.
//
// Only linted bytes can be signed: PrepareX509 and PrepareJWT check the request and the very bytes to be signed,
// without a key, and return a token that signs those bytes, once.
//
// The package knows no entries, no files and no leadership. The caller decides who may have an identity.
package ca

import (
	"cmp"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
)

const (
	// DefaultIssuerTTL is how long a member's issuer lives. It is renewed at half of it, so that a leaf of the
	// longest TTL (identity.MaxX509TTL) always fits under it.
	DefaultIssuerTTL = 48 * time.Hour

	// backdate is how long before now a validity period starts, to allow for slow clocks.
	backdate = identity.Backdate

	minRetry = time.Second
	maxRetry = 30 * time.Second
	// maxSleep is the longest time between two checks of the wall clock in Run. Timers stop while a machine is
	// suspended.
	maxSleep = time.Minute
)

// Config configures a CA. Zero values stand for the defaults.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	MemberName  string           // a path segment, see identity.MemberID
	Now         func() time.Time // default time.Now
	// of leaves that ask for none, and of the member's own; default identity.DefaultX509TTL
	X509TTL   time.Duration
	JWTTTL    time.Duration // of tokens that ask for none; default identity.DefaultJWTTL
	JWTIssuer string        // iss of tokens; empty: they have none
	// BasisAudience is that of the JWT-SVIDs that carry their basis even if they came through no agent.
	BasisAudience string
	IssuerTTL     time.Duration // at least twice X509TTL; default DefaultIssuerTTL
	// MemberKey is this member's lasting key, used for its TLS certificate. By default each certificate gets a new key.
	MemberKey *ecdsa.PrivateKey
	// NameConstraint constrains the CA certificates that this member signs to the trust domain's URIs. See
	// constraint.go.
	NameConstraint bool
	// HashedSubject gives a workload's X.509-SVID that has no common name a subject with one attribute, serialNumber.
	// Its value is the SHA-256 hash of the SPIFFE ID, in hexadecimal.
	HashedSubject bool
	// CheckX509ID may refuse the ID of an X.509-SVID, whoever asks for it. It must not wait. Default: none is refused.
	CheckX509ID func(spiffeid.ID) error
	// Mark may refuse an SVID of any kind. Otherwise it returns the revision that the SVID must carry so that no
	// earlier revocation covers it, or zero. It must not wait. Default: always zero.
	Mark func(spiffeid.ID) (uint64, error)
	// Stamp returns what an SVID says about its cluster. It is called before Mark, and must not wait. Default: nothing.
	Stamp func(spiffeid.ID) revocation.Stamp
	Log   *slog.Logger // default: none
}

// CA signs for one member. It is safe for concurrent use.
type CA struct {
	cfg    Config
	member spiffeid.ID
	state  atomic.Pointer[state] // the current signers; never nil
	wake   retry.Signal          // tells Run that state changed

	mu      sync.Mutex    // held while state is rebuilt
	want    wanted        // guarded by mu
	backoff retry.Backoff // between failed refreshes; guarded by mu

	endpoint endpoint
	host     endpoint // see HostCertificate
}

// wanted holds the arguments of the last SetAuthorities call.
type wanted struct {
	x509    *identity.Authority // the active one, or nil
	jwt     *identity.Authority
	vouched map[string]bool // IDs of the authorities that may still sign an already prepared SVID
	tainted map[string]bool // IDs of the authorities that are tainted, or were when they were revoked
	open    func(identity.Authority) (crypto.Signer, error)
	fault   error // an inconsistency in the list of authorities
}

// state holds all signers. It is immutable once published; a change publishes a new state.
type state struct {
	issuer  *issuer     // nil: no X.509
	member  *memberCert // nil if and only if issuer is
	jwt     *jwtSigner  // nil: no JWT
	vouched map[string]bool
	tainted map[string]bool
	made    time.Time // the clock's reading when the state was built
	problem error     // why the last refresh failed, in part or entirely
	next    time.Time // when the next refresh is due; zero: never
}

// New checks the configuration. The CA cannot sign before SetAuthorities.
func New(cfg Config) (*CA, error) {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	setDefault(&cfg.X509TTL, identity.DefaultX509TTL)
	setDefault(&cfg.JWTTTL, identity.DefaultJWTTL)
	setDefault(&cfg.IssuerTTL, max(DefaultIssuerTTL, 2*cfg.X509TTL))
	errs := []error{checkTrustDomain(cfg.TrustDomain)}
	if cfg.X509TTL < identity.MinTTL || cfg.X509TTL > identity.MaxX509TTL {
		errs = append(errs, fmt.Errorf("%w: X.509 TTL %v must be from %v to %v",
			identity.ErrInvalid, cfg.X509TTL, identity.MinTTL, identity.MaxX509TTL))
	}
	if cfg.JWTTTL < identity.MinTTL || cfg.JWTTTL > identity.MaxJWTTL {
		errs = append(errs, fmt.Errorf("%w: JWT TTL %v must be from %v to %v",
			identity.ErrInvalid, cfg.JWTTTL, identity.MinTTL, identity.MaxJWTTL))
	}
	if cfg.IssuerTTL < 2*cfg.X509TTL {
		errs = append(errs,
			fmt.Errorf("%w: issuer TTL %v must be at least twice the X.509 TTL of %v, or SVIDs would expire early",
				identity.ErrInvalid, cfg.IssuerTTL, cfg.X509TTL))
	}
	if k := cfg.MemberKey; k != nil && k.Curve != elliptic.P256() {
		errs = append(errs, fmt.Errorf("%w: the member's key is not P-256", identity.ErrInvalid))
	}
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("configuring the CA: %w", err)
	}
	member, err := identity.MemberID(cfg.TrustDomain, cfg.MemberName)
	if err != nil {
		return nil, fmt.Errorf("configuring the CA: %w: member name %q: %v", identity.ErrInvalid, cfg.MemberName, err)
	}
	c := &CA{cfg: cfg, member: member, wake: retry.NewSignal(), backoff: retry.Backoff{Min: minRetry, Max: maxRetry}}
	c.state.Store(&state{})
	return c, nil
}

func setDefault(d *time.Duration, v time.Duration) {
	if *d == 0 {
		*d = v
	}
}

// SetAuthorities passes the replicated authorities to the CA. At most one of each kind is active, and only that one
// signs from now on. (If two are active, the first signs and an error is returned.) open returns an authority's signer.
// It is called only for active authorities, now and for each new issuer. An x509 signer is dropped after one
// signature.
//
// The swap is atomic: a call of Issue signs under the old authority or the new one. An error names the signer that is
// unavailable, as Ready does, and Run retries. An authority that is no longer active stops signing even after an error.
func (c *CA) SetAuthorities(authorities []identity.Authority,
	open func(identity.Authority) (crypto.Signer, error)) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.want = wanted{vouched: make(map[string]bool), tainted: make(map[string]bool), open: open}
	for _, a := range authorities {
		// A tainted authority must not sign, because its SVIDs would have to be replaced at once.
		c.want.vouched[a.ID] = a.State.Vouched() && a.State != identity.AuthorityTainted
		c.want.tainted[a.ID] = a.State == identity.AuthorityTainted || !a.TaintedAt.IsZero()
		if a.State != identity.AuthorityActive {
			continue
		}
		var slot **identity.Authority
		switch a.Kind {
		case identity.AuthorityX509:
			slot = &c.want.x509
		case identity.AuthorityJWT:
			slot = &c.want.jwt
		default: // ignore a kind that a later version added
			continue
		}
		if *slot != nil {
			c.want.fault = errors.Join(c.want.fault,
				fmt.Errorf("%w: the cluster has two active %s authorities, %s and %s, but only one may sign. This is "+
					"probably a bug in Countersign. Report it with the output of: `countersign authority list`",
					identity.ErrInvalid, a.Kind, (*slot).ID, a.ID))
			continue
		}
		*slot = &a
	}
	err := c.refresh()
	c.wake.Notify()
	return err
}

// refresh replaces each signer that is missing, belongs to another authority or is past its half-life, and publishes
// the result. If it cannot replace a signer, it keeps the old one while that one's authority is active. The caller
// holds mu.
func (c *CA) refresh() error {
	now, old := c.cfg.Now(), c.state.Load()
	next := &state{vouched: c.want.vouched, tainted: c.want.tainted, made: now}
	var err1, err2 error
	next.issuer, next.member, err1 = c.refreshX509(now, old)
	next.jwt, err2 = c.refreshJWT(old)
	next.problem = errors.Join(c.want.fault, err1, err2)
	switch {
	case next.problem != nil:
		next.next = now.Add(c.backoff.Next())
	default:
		c.backoff.Reset()
		next.next = times.EarlierNonZero(next.issuer.due(), next.member.due())
	}
	c.state.Store(next)
	if next.problem != nil {
		return fmt.Errorf("loading authorities: %w", next.problem)
	}
	return nil
}

func (c *CA) refreshX509(now time.Time, old *state) (*issuer, *memberCert, error) {
	want := c.want.x509
	if want == nil {
		return nil, nil, nil
	}
	is, member := old.issuer, old.member
	if is != nil && !is.authority.matchesRecord(want) {
		is, member = nil, nil
	}
	var failed error
	// An issuer that is not valid yet was made when the clock was ahead.
	if is == nil || !now.Before(is.renewAt) || now.Before(is.cert.NotBefore) {
		fresh, freshMember, err := c.makeX509(now, want)
		if err == nil {
			return fresh, freshMember, nil
		}
		failed = err
	}
	// Keep the issuer while it is valid, and keep renewing the member's certificates under it.
	due := is != nil && (!now.Before(member.renewAt) || now.Before(member.tls.Leaf.NotBefore))
	if due && now.Add(identity.MinTTL).Before(is.cert.NotAfter) {
		fresh, err := c.makeMember(now, is)
		if err != nil {
			return is, member, errors.Join(failed, fmt.Errorf("renewing this member's certificate: %w", err))
		}
		member = fresh
	}
	return is, member, failed
}

// makeX509 makes an issuer and the member's certificate under it. An issuer that fails to sign this certificate must
// not sign any others.
func (c *CA) makeX509(now time.Time, a *identity.Authority) (*issuer, *memberCert, error) {
	is, err := c.makeIssuer(now, a, c.cfg.IssuerTTL)
	if err != nil {
		return nil, nil, fmt.Errorf("creating this member's issuing CA under authority %s: %w", a.ID, err)
	}
	member, err := c.makeMember(now, is)
	if err != nil {
		return nil, nil, fmt.Errorf("creating this member's certificate under authority %s: %w", a.ID, err)
	}
	c.cfg.Log.Info("created this member's issuing CA certificate", "authority", a.ID, "not_after", is.cert.NotAfter)
	return is, member, nil
}

func (c *CA) refreshJWT(old *state) (*jwtSigner, error) {
	want := c.want.jwt
	if want == nil {
		return nil, nil
	}
	if old.jwt.matchesRecord(want) {
		return old.jwt, nil
	}
	signer, err := newJWTSigner(want, c.want.open)
	if err != nil {
		return nil, fmt.Errorf("loading JWT authority %s: %w", want.ID, err)
	}
	return signer, nil
}

// Run renews the issuer and the member's certificate at half-life, and retries after failures. It returns nil when ctx
// ends.
func (c *CA) Run(ctx context.Context) error {
	for {
		wait := maxSleep
		if st, now := c.state.Load(), c.cfg.Now(); st.due(now) {
			wait = 0
		} else if !st.next.IsZero() {
			wait = min(wait, st.next.Sub(now))
		}
		if !retry.SleepOrWake(ctx, wait, c.wake) {
			return nil
		}
		if err := c.renew(); err != nil {
			c.cfg.Log.Error("cannot renew this member's issuing CA certificate; retrying", "error", err)
		}
	}
}

// renew refreshes the state if that is due.
func (c *CA) renew() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.state.Load().due(c.cfg.Now()) {
		return nil
	}
	return c.refresh()
}

// setBack is the backward clock step that triggers a refresh.
const setBack = 5 * time.Second

// due reports whether a refresh is due. That includes a clock that was set back, because the state's times were
// computed from the old clock.
func (s *state) due(now time.Time) bool {
	return !s.next.IsZero() && !now.Before(s.next) || now.Before(s.made.Add(-setBack))
}

// Trouble returns why this member could not renew its issuer, such as an unreachable KMS, and when the current issuer
// expires. The error is nil if nothing failed, and also if the member cannot sign at all, which Ready reports.
func (c *CA) Trouble() (ends time.Time, why error) {
	st := c.state.Load()
	if _, err := st.x509(c.cfg.Now()); err != nil || st.problem == nil {
		return time.Time{}, nil
	}
	return st.issuer.cert.NotAfter, st.problem
}

// Ready is nil when this member can sign X.509-SVIDs and JWT-SVIDs and show its own certificate. Otherwise the error
// wraps identity.ErrUnavailable and gives every reason.
func (c *CA) Ready() error {
	st, now := c.state.Load(), c.cfg.Now()
	if st.due(now) {
		c.wake.Notify() // Run's timer follows the monotonic clock
	}
	_, err1 := st.x509(now)
	_, err2 := st.jwtAt(now)
	_, err3 := st.memberAt(now)
	if err1 != nil {
		err3 = nil // the same reason
	}
	return errors.Join(err1, err2, err3)
}

// Signs is the ID of the authority of the kind that this member signs under now; empty: it cannot sign.
func (c *CA) Signs(kind identity.AuthorityKind) string {
	st := c.state.Load()
	switch {
	case kind == identity.AuthorityX509 && st.issuer != nil:
		return st.issuer.authority.id
	case kind == identity.AuthorityJWT && st.jwt != nil:
		return st.jwt.kid
	}
	return ""
}

// IssuerChain is this member's issuer certificate and all above it, up to a root, DER. It is nil while there is none.
func (c *CA) IssuerChain() [][]byte {
	if is := c.state.Load().issuer; is != nil {
		return append(is.chain(nil)[1:], is.authority.root.Raw)
	}
	return nil
}

// MemberCertificate returns this member's TLS certificate: its X.509-SVID, its issuer, any further intermediates, and
// the root. The root lets a client that knows only the hash of the root's key verify the chain at first contact. Run
// renews the certificate, so call this for each handshake. The error wraps identity.ErrUnavailable. The value is
// shared: do not modify it.
func (c *CA) MemberCertificate() (*tls.Certificate, error) {
	m, err := c.state.Load().memberAt(c.cfg.Now())
	if err != nil {
		return nil, err
	}
	return m.tls, nil
}

// SigningCertificate returns the X.509-SVID with which this member signs its audit log. It has the member's ID and a
// key that is used for this certificate only, so a stolen key cannot sign records of another period.
func (c *CA) SigningCertificate() (*tls.Certificate, error) {
	m, err := c.state.Load().memberAt(c.cfg.Now())
	if err != nil {
		return nil, err
	}
	return m.signing, nil
}

// unavailable says why something cannot sign.
func (s *state) unavailable(what, why string) error {
	if s.problem != nil {
		return fmt.Errorf("%w: this member cannot sign %s, because %s: %v",
			identity.ErrUnavailable, what, why, s.problem)
	}
	return fmt.Errorf("%w: this member cannot sign %s, because %s", identity.ErrUnavailable, what, why)
}

func (s *state) x509(now time.Time) (*issuer, error) {
	const what = "X.509-SVIDs"
	switch {
	case s.issuer == nil:
		return nil, s.unavailable(what, "it has no active x509 authority")
	case now.Before(s.issuer.cert.NotBefore):
		return nil, s.unavailable(what,
			"its issuing CA is not valid before "+s.issuer.cert.NotBefore.String()+" (check the clock)")
	case now.Add(identity.MinTTL).After(s.issuer.cert.NotAfter):
		return nil, s.unavailable(what, "its issuing CA has expired or is about to expire, at "+
			s.issuer.cert.NotAfter.String())
	}
	return s.issuer, nil
}

func (s *state) jwtAt(now time.Time) (*jwtSigner, error) {
	const what = "JWT-SVIDs"
	switch {
	case s.jwt == nil:
		return nil, s.unavailable(what, "it has no active jwt authority")
	case now.Before(s.jwt.notBefore):
		return nil, s.unavailable(what,
			"the JWT authority is not valid before "+s.jwt.notBefore.String()+" (check the clock)")
	case now.Add(identity.MinTTL).After(s.jwt.notAfter):
		return nil, s.unavailable(what, "the JWT authority has expired or is about to expire, at "+
			s.jwt.notAfter.String())
	}
	return s.jwt, nil
}

func (s *state) memberAt(now time.Time) (*memberCert, error) {
	switch {
	case s.member == nil:
		return nil, s.unavailable("its own certificate", "it has no active x509 authority")
	case !now.Before(s.member.tls.Leaf.NotAfter):
		return nil, s.unavailable("its own certificate", "its last certificate was not renewed, and expired at "+
			s.member.tls.Leaf.NotAfter.String())
	}
	return s.member, nil
}
