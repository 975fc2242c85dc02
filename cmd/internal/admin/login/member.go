package login

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/network/selfsigned"
	"countersign.io/countersign/internal/parse/input"
)

// connectTime is how long one member may take to accept a connection, if Config has no Timeout.
const connectTime = 20 * time.Second

// members calls a cluster without a client certificate.
type members struct {
	cfg     *Config
	pins    []string // a member's chain must lead to one of these keys
	revoked distrust.List
	earlier []*x509.Certificate // the chain of the last session, if it is to identify the cluster
	dialer  resolve.Dialer
}

// newMembers finds what the members are verified by. There is no trust on first use.
func newMembers(ctx context.Context, cfg *Config) (m *members, err error) {
	m = &members{cfg: cfg}
	m.revoked.Add(cfg.Context.Revoked...)
	if m.earlier, err = x509.ParseCertificates(slices.Concat(cfg.Context.Chain...)); err != nil {
		return nil, damaged(cfg, err)
	}
	if cfg.Pin != "" {
		m.pins = []string{cfg.Pin}
		return m, node.CheckPin(cfg.Pin)
	}
	roots := cfg.Context.Roots
	if from := cfg.Context.BundleURL; from != "" {
		if !identity.IsHTTPS(from) {
			return nil, fmt.Errorf("%w: --bundle-url %q must have the form https://HOST/PATH",
				identity.ErrInvalid, identity.RedactURL(from))
		}
		if roots, err = fetchRoots(ctx, from, cfg.Timeout); err != nil {
			return nil, fmt.Errorf("%w: cannot fetch the bundle at %s to verify the cluster (%s). Give --bundle-url, "+
				"or give --ca-pin with the CA pin that \"countersign bundle show\" prints on a member",
				identity.ErrUnavailable, from, brief(err))
		}
	}
	certs, err := x509.ParseCertificates(slices.Concat(roots...))
	if err != nil {
		return nil, damaged(cfg, err)
	}
	for _, c := range certs {
		m.pins = append(m.pins, node.Pin(c.RawSubjectPublicKeyInfo))
	}
	return m, nil
}

func damaged(cfg *Config, err error) error {
	return fmt.Errorf("%w: context %s is damaged (%v). Delete it before you log in again: `countersign context "+
		"delete %[2]s`",
		identity.ErrInvalid, cfg.Context.Name, err)
}

// fetchRoots reads a SPIFFE bundle endpoint that the system's roots verify.
func fetchRoots(ctx context.Context, from string, timeout time.Duration) ([][]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, from, nil)
	if err != nil {
		return nil, err
	}
	res, err := newHTTPClient(nil, timeout).Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return nil, errors.New(res.Status)
	}
	raw, err := io.ReadAll(res.Body)
	if err != nil {
		return nil, err
	}
	return input.ParseRoots(raw)
}

// verify accepts only a member of the intended cluster.
func (m *members) verify(certs []*x509.Certificate) error {
	id, err := x509svid.IDFromCert(certs[0])
	if err != nil || identity.RoleOf(id) != identity.RoleMember {
		return errors.New("the server is not a member of a Countersign cluster")
	}
	var anchors []*x509.Certificate
	shown := slices.DeleteFunc(slices.Clone(certs[1:]), m.revoked.HasCertificate)
	for _, pin := range m.pins {
		anchors = append(anchors, node.PinnedRoots(shown, pin, time.Now())...)
	}
	if len(anchors) == 0 {
		err = errors.New("the server's certificate does not chain to your CA pin or trusted roots. Either the " +
			"server belongs to another cluster, or the roots were replaced and you need the new --ca-pin")
		return selfsigned.Explain(certs[0], err)
	}
	_, chains, err := x509svid.Verify(certs, x509bundle.FromX509Authorities(id.TrustDomain(), anchors))
	if err == nil {
		err = m.revoked.CheckChains(chains)
	}
	if err != nil || m.cfg.Downstream {
		return err
	}
	// A downstream cluster has its upstream's roots, and can sign a member's name. PinnedRoots trusts every CA below a
	// pin, so a verified chain may end below the marked authority, and the check must cover all that was presented.
	if identity.CheckSameCluster([][]*x509.Certificate{certs}, m.earlier) != nil {
		return errors.New("the server belongs to another cluster under the same root CA. Check the server's address. " +
			"If you meant to log in to a downstream cluster, add --downstream")
	}
	return nil
}

// call runs f at the first member that can answer. Each call connects anew, because members close the idle connections
// of strangers.
func (m *members) call(ctx context.Context, f func(context.Context, adminv1.LoginClient) error) error {
	conf := &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"},
		InsecureSkipVerify: true, // SVIDs have no host names: VerifyConnection verifies
		VerifyConnection: func(cs tls.ConnectionState) error {
			if err := m.verify(cs.PeerCertificates); err != nil {
				return unverifiedError{err}
			}
			return nil
		},
	}
	movesOn := func(err error) bool { // the provider's token is new, so a refusal for its time blames a clock
		return errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrWrongTime)
	}
	return failover.Members{
		Addresses: m.cfg.Context.Members, Dialer: &m.dialer, TLS: conf, Timeout: cmp.Or(m.cfg.Timeout, connectTime),
		Explain: explainHandshake,
	}.Call(ctx, movesOn, func(conn *failover.Conn) error { return m.callOne(ctx, conn, f) })
}

// unverifiedError marks an error of verify among the errors of a handshake.
type unverifiedError struct{ error }

// explainHandshake words the failure to connect to a member.
func explainHandshake(address string, err error) error {
	if _, ok := errors.AsType[unverifiedError](err); ok {
		return fmt.Errorf("%w: cannot verify the server at %s: %s", identity.ErrUnauthenticated, address, brief(err))
	}
	return failover.Unreachable(address, errors.New(brief(err)))
}

func (m *members) callOne(ctx context.Context, conn *failover.Conn,
	f func(context.Context, adminv1.LoginClient) error) error {
	if m.cfg.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, m.cfg.Timeout)
		defer cancel()
	}
	err := f(ctx, adminv1.NewLoginClient(conn))
	switch code := status.Code(err); {
	case code == codes.Unavailable, code == codes.DeadlineExceeded:
		return fmt.Errorf("%w: asking the member at %s: %s",
			identity.ErrUnavailable, conn.Address, identity.Printable(status.Convert(err).Message()))
	}
	if err = api.FromStatus(err); errors.Is(err, identity.ErrWrongTime) { // each member judges by its own clock
		return fmt.Errorf("asking the member at %s: %w", conn.Address, err)
	}
	return err
}

// brief makes one short, printable line of an error that may quote another machine.
func brief(err error) string {
	return fmt.Sprintf("%.300s", identity.Printable(strings.Join(strings.Fields(err.Error()), " ")))
}
