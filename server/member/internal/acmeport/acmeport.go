// Package acmeport serves ACME (RFC 8555) and renewal information (RFC 9773) on a member.
//
// The protocol is smallstep/certificates: its handlers verify every JWS, binding, challenge response and CSR. This
// package gives them a database (accounts.go, nonces.go, orders.go), a network (validate.go) and a signer
// (finalize.go), each through the request that is being served (request.go). It also answers the requests that the
// library verifies but does not serve (takeover.go, neworder.go, keychange.go, revoke.go). docs/dev/ACME.md
// explains the design.
//
// Only package member may import this package, because smallstep's handlers link all of its certificate authority.
package acmeport

import (
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-chi/chi/v5"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
	"github.com/smallstep/certificates/api/render"
	"github.com/smallstep/certificates/authority/config"
	"github.com/smallstep/certificates/authority/provisioner"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/identities/issuance"
)

// Config is what a Port needs. Only Network's fields are optional.
type Config struct {
	Member   string // this member's ID
	Host     string // of the URL that clients dial, with its port
	Accounts Accounts
	Issuer   Issuer
	Members  Members
	Network  Network
	Bundle   func() *identity.Bundle
	Now      func() time.Time
	Log      *slog.Logger
}

// Accounts are the replicated accounts. Package server/identities/acmeaccounts documents this and the next two
// interfaces.
type Accounts interface {
	AccountOf(ctx context.Context, name, client string) (*identity.ACMEAccount, error)
	KeyOwner(thumbprint string) (*identity.ACMEAccount, *identity.ACMEClient)
	ConfirmKeyOwner(ctx context.Context, thumbprint string) (*identity.ACMEAccount, *identity.ACMEClient, error)
	KeyChanged(ctx context.Context, account, client, thumbprint string) bool
	ChangeKey(ctx context.Context, account, oldKey string, c identity.ACMEClient) error
	BindingKey(ctx context.Context, keyID string) ([]byte, error)
	Join(ctx context.Context, keyID string, c identity.ACMEClient) (account string, err error)
	SetContact(ctx context.Context, account, client string, contact []string) error
	Deactivate(ctx context.Context, account, client string) error
	Refused(ctx context.Context, account, client string, err error)
}

// Issuer is the issuing path.
type Issuer interface {
	Check(issuance.ACMEOrder) (*identity.ACMEAccount, error)
	Issue(context.Context, issuance.ACMEOrder, crypto.PublicKey) (*issuance.ACMECertificate, error)
	Fetched(*issuance.ACMECertificate)
	Renewal(serial *big.Int) (authn.Renewal, bool)
	Revoke(ctx context.Context, account, client string, leaf *x509.Certificate, reason string) error
}

// Members reaches the ports of the other members.
type Members interface {
	Members() []string
	ForwardTo(ctx context.Context, member string, req *memberv1.ACMERequest) (*memberv1.ACMEResponse, error)
	RedeemAt(ctx context.Context, member, nonce string) bool
}

// The paths of the port. smallstep's handlers add theirs below prefix.
const (
	prefix        = "/acme/"
	DirectoryPath = prefix + "directory"
	renewalPath   = prefix + "renewal-info"
	noncePath     = prefix + "new-nonce"
	joinPath      = prefix + "new-account"
	newOrderPath  = prefix + "new-order"
	keyChangePath = prefix + "key-change"
	revokePath    = prefix + "revoke-cert"
	rootsPath     = "/roots.pem"
)

// maxBody has room for a CSR with an RSA key of 4096 bits and 32 names of the greatest length.
const maxBody = 32 << 10

// Port is an http.Handler. It has no goroutine of its own.
type Port struct {
	cfg         Config
	tag         string // see tagOf
	provisioner *provisioner.ACME
	router      *chi.Mux
	nonces      *nonces
	orders      *orders

	issued, forwarded, lost, refused, valid, failed atomic.Uint64
}

// New starts nothing.
func New(cfg Config) (*Port, error) {
	p := &Port{cfg: cfg, tag: tagOf(cfg.Member), router: chi.NewRouter(), orders: newOrders()}
	p.nonces = newNonces(p.tag, nonceWindow)
	p.provisioner = &provisioner.ACME{Type: "ACME", Name: strings.Trim(prefix, "/"), RequireEAB: true}
	if err := p.provisioner.Init(provisioner.Config{Claims: config.GlobalProvisionerClaims}); err != nil {
		return nil, fmt.Errorf("setting up the ACME server: %w", err)
	}
	acmeapi.Route(routes{p.router})
	p.router.NotFound(refuse(http.StatusNotFound, "resource not found. The ACME directory is at "+DirectoryPath))
	p.router.MethodNotAllowed(refuse(http.StatusMethodNotAllowed, "the HTTP method is not allowed for this resource"))
	return p, nil
}

func refuse(status int, why string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		render.Error(w, r, problem(acme.ErrorMalformedType, status, "%s", why))
	}
}

// IdleTimeout outlasts the 90 s for which Go's clients keep a connection, also one that they have never used. An ACME
// client does not repeat a POST that meets the server's close. It may be called on a nil Port.
func (*Port) IdleTimeout() time.Duration { return 100 * time.Second }

// ServeHTTP serves a client. A request for an order goes to the member that has the order.
func (p *Port) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	read := r.Method == http.MethodGet || r.Method == http.MethodHead
	switch path := r.URL.Path; {
	case read && path == DirectoryPath:
		p.directory(w, r)
	case read && path == rootsPath:
		p.roots(w)
	case read && strings.HasPrefix(path, renewalPath+"/"):
		p.renewalInfo(w, r, path[len(renewalPath)+1:])
	default:
		res := p.answer(r)
		for _, h := range res.Headers {
			w.Header().Add(h.Name, h.Value)
		}
		w.WriteHeader(int(res.Status))
		_, _ = w.Write(fitChain(res.Body, r.UserAgent())) // the client has gone
	}
}

func (p *Port) answer(r *http.Request) *memberv1.ACMEResponse {
	req := &memberv1.ACMERequest{
		Host: p.cfg.Host, Path: r.URL.EscapedPath(), Address: r.RemoteAddr,
		ContentType: strings.ToValidUTF8(r.Header.Get("Content-Type"), "?"),
	}
	var err error
	if req.Body, err = io.ReadAll(http.MaxBytesReader(nil, r.Body, maxBody)); err != nil {
		status := http.StatusBadRequest
		if _, long := errors.AsType[*http.MaxBytesError](err); long {
			status = http.StatusRequestEntityTooLarge
		}
		return p.serve(r.Context(), r.Method, "", req,
			refuse(status, fmt.Sprintf("the request's body is incomplete, or longer than %d bytes", maxBody)))
	}
	if r.Method == http.MethodPost && r.URL.RawQuery != "" { // smallstep compares the header url only with the path
		return p.serve(r.Context(), r.Method, "", req, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			render.Error(w, r, problem(acme.ErrorUnauthorizedType, 0, "the request URL must not have a query string"))
		}))
	}
	// An order of a member that is not listed is unknown here too, and is refused as such.
	if owner := p.otherMember(orderOfPath(req.Path)); owner != "" && r.Method == http.MethodPost {
		res, err := p.cfg.Members.ForwardTo(r.Context(), owner, req)
		if err == nil {
			p.forwarded.Add(1)
			return res
		}
		p.lost.Add(1)
		return p.serve(r.Context(), r.Method, "", req, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			render.Error(w, r, errLostOrder("the CA server that holds this order is unreachable"))
		}))
	}
	return p.serve(r.Context(), r.Method, r.UserAgent(), req, p.router)
}

// Serve serves a POST that another member has forwarded.
func (p *Port) Serve(ctx context.Context, req *memberv1.ACMERequest) *memberv1.ACMEResponse {
	return p.serve(ctx, http.MethodPost, "", req, p.router)
}

// otherMember returns the member that has made a nonce or an order; empty: this one, or none.
func (p *Port) otherMember(id string) string {
	if len(id) < tagLength || id[:tagLength] == p.tag {
		return ""
	}
	for _, m := range p.cfg.Members.Members() {
		if tagOf(m) == id[:tagLength] {
			return m
		}
	}
	return ""
}

// directory adds renewalInfo to smallstep's directory.
func (p *Port) directory(w http.ResponseWriter, r *http.Request) {
	base := "https://" + p.cfg.Host
	at := func(t acme.LinkType) string { return base + prefix + t.String() }
	render.JSON(w, r, struct {
		acmeapi.Directory
		RenewalInfo string `json:"renewalInfo"`
	}{acmeapi.Directory{
		NewNonce: at(acme.NewNonceLinkType), NewAccount: at(acme.NewAccountLinkType),
		NewOrder: at(acme.NewOrderLinkType), RevokeCert: at(acme.RevokeCertLinkType),
		KeyChange: at(acme.KeyChangeLinkType), Meta: &acmeapi.Meta{ExternalAccountRequired: true},
	}, base + renewalPath})
}

// roots lets hosts without an agent follow the trust bundle.
func (p *Port) roots(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/x-pem-file")
	w.Header().Set("Cache-Control", "no-cache")
	_, _ = w.Write(certfile.PEM(p.cfg.Bundle().X509)) // the client has gone
}

// Stats counts what this member's port has done since it started.
type Stats struct {
	Orders                            int // in memory now
	Issued, Forwarded, Lost, Refused  uint64
	ValidChallenges, FailedChallenges uint64
}

// Stats does not wait for the network.
func (p *Port) Stats() Stats {
	return Stats{
		Orders: p.orders.count(), Issued: p.issued.Load(), Forwarded: p.forwarded.Load(), Lost: p.lost.Load(),
		Refused: p.refused.Load(), ValidChallenges: p.valid.Load(), FailedChallenges: p.failed.Load(),
	}
}
