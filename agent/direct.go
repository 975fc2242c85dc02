package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
)

// DirectConfig is for a workload that has no agent beside it and asks a member itself. Servers, Token and one of Pin
// and Roots are mandatory. The trust domain is that of the member that they vouch for. The functions must be safe for
// concurrent use, because several members may be tried at once.
type DirectConfig struct {
	Servers []string                 // host:port
	Pin     string                   // sha256:HEX of the root's SubjectPublicKeyInfo
	Roots   func() ([][]byte, error) // as in Config
	Revoked func() ([][]byte, error) // as in Config
	Token   []byte                   // the pod's own service account token, bound to the cluster's audience
}

// Direct asks the members in turn for the X.509-SVIDs of the token's pod, with a locally generated key. It verifies the
// response as an agent would. The error wraps identity.ErrDenied or ErrUnauthenticated for a refusal, ErrUnavailable if
// no member answers, and ErrInvalid for a bad configuration.
func Direct(ctx context.Context, cfg DirectConfig) (*identity.Update, error) {
	var out *identity.Update
	err := direct(ctx, cfg, func(ctx context.Context, c workloadv1.WorkloadClient, td spiffeid.TrustDomain) error {
		key, err := KeyP256.makePair()
		if err != nil {
			return err
		}
		resp, err := c.IssueX509(ctx, &workloadv1.IssueX509Request{
			Requests: []*workloadv1.X509Request{
				{Evidence: &workloadv1.Evidence{Token: string(cfg.Token)}, PublicKey: key.Public},
			},
		})
		if err != nil {
			return api.FromStatus(err)
		}
		if len(resp.Results) != 1 {
			return fmt.Errorf("%w: expected 1 result, got %d", fault.ErrBadResponse, len(resp.Results))
		}
		if e := resp.Results[0].GetError(); e != nil && e.Code != 0 { // a refusal counts even without a bundle
			res, err := verifyResult(nil, resp.Results[0], nil, 0, key, cache.Held{}, time.Time{})
			return errors.Join(err, res.Err)
		}
		t, err := trustFromAnswer(resp.Bundle, td, resp.Federated...)
		if err != nil {
			return err
		}
		res, err := verifyResult(t, resp.Results[0], resp.IssuerChain, resp.Revision, key, cache.Held{}, clock.Now())
		if err = errors.Join(err, res.Err); err != nil {
			return err
		}
		out = &identity.Update{SVIDs: res.SVIDs, Bundles: t.ServedTo(res.SVIDs, clock.Now())}
		if hasMisdated(&res, clock.Now()) {
			return errMisdated
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}

// DirectJWT asks the members in turn for JWT-SVIDs of the pod that the token names: of the identity id, or of all if id
// is zero. Errors are as those of Direct.
func DirectJWT(ctx context.Context, cfg DirectConfig, audience []string,
	id spiffeid.ID) ([]identity.JWTSVID, error) {
	audience, err := canonicalAudiences(audience)
	if err != nil {
		return nil, err
	}
	var out jwtAnswer
	err = direct(ctx, cfg, func(ctx context.Context, c workloadv1.WorkloadClient, td spiffeid.TrustDomain) error {
		req := &workloadv1.IssueJWTRequest{Evidence: &workloadv1.Evidence{Token: string(cfg.Token)}, Audience: audience}
		if !id.IsZero() {
			req.SpiffeId = id.String()
		}
		resp, err := c.IssueJWT(ctx, req)
		if err != nil {
			return api.FromStatus(err)
		}
		t, err := trustFromAnswer(resp.Bundle, td)
		if err != nil {
			return err
		}
		got, err := verifyJWTs(t.JWT, resp.Svids, audience, id, clock.Now())
		if err != nil {
			return err
		}
		out = got
		if got.misdated {
			return errMisdated
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return out.svids, nil
}

// trustFromAnswer takes the bundle in an answer to a caller without a certificate. It came from a member that the pin
// or the given bundle vouched for.
func trustFromAnswer(b *workloadv1.Bundle, td spiffeid.TrustDomain,
	federated ...*workloadv1.Bundle) (*trust.Bundles, error) {
	own, err := api.BundleFromWire(b)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
	}
	others := make([]*identity.Bundle, len(federated))
	for i, f := range federated {
		if others[i], err = api.BundleFromWire(f); err != nil {
			return nil, fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
		}
	}
	t, err := trust.NewBundles(nil, td, own, others)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
	}
	return t, nil
}

// question is one call to a verified member of the trust domain td.
type question func(ctx context.Context, c workloadv1.WorkloadClient, td spiffeid.TrustDomain) error

func direct(ctx context.Context, cfg DirectConfig, ask question) error {
	if len(cfg.Token) == 0 || len(cfg.Token) > identity.MaxTokenBytes {
		return fmt.Errorf("asking a member directly: %w: the token is empty or too long (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(cfg.Token), identity.MaxTokenBytes)
	}
	// An agent that is never run provides the configuration checks, the dialling and the verification of members.
	a, err := New(Config{
		Servers: cfg.Servers, Pin: cfg.Pin, Roots: cfg.Roots, Revoked: cfg.Revoked, Credential: KubeToken("", nil),
	})
	if err != nil {
		return fmt.Errorf("asking a member directly: %w", err)
	}
	return a.askDirect(ctx, cfg.Token, ask)
}

// errMisdated comes from a question that has stored its answer, which counts unless another member does better.
var errMisdated = fmt.Errorf("%w: the member's clock differs from this machine's. Check the time on both machines",
	identity.ErrUnavailable)

// askDirect asks the members until one gives an answer about the token.
func (a *Agent) askDirect(ctx context.Context, token []byte, ask question) error {
	// A refusal for the time may be the fault of that member's clock, so it counts only if no other member decides.
	movesOn := func(err error) bool {
		return fault.Transient(err) || (errors.Is(err, identity.ErrWrongTime) && mayBeInTime(token, clock.Now()))
	}
	var refusal error
	answered := false
	members := a.link.WithoutSession(trust.ClientTLS(a.firstContact, nil))
	err := members.Call(ctx, movesOn, func(conn *failover.Conn) error {
		ctx, cancel := context.WithTimeout(ctx, link.CallTimeout)
		defer cancel()
		member, err := x509svid.IDFromCert(conn.Peer)
		if err == nil {
			err = ask(ctx, workloadv1.NewWorkloadClient(conn), member.TrustDomain())
		}
		if err == nil {
			return nil
		}
		if answered && errors.Is(err, errMisdated) { // as with link.ErrSameDates, a third member is not worth a wait
			return nil
		}
		answered = answered || errors.Is(err, errMisdated)
		err = fmt.Errorf("asking member %s: %w", conn.Address, err)
		if !fault.Transient(err) {
			refusal = err
		}
		return err
	})
	switch {
	case err == nil, answered && (refusal == nil || movesOn(refusal)):
		return nil
	case refusal != nil:
		return refusal
	case errors.Is(err, identity.ErrUnavailable):
		return err
	}
	return fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
}
