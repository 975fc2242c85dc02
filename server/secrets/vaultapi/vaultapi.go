// Package vaultapi lets clients of Vault and OpenBao read secrets. It establishes who calls (auth.go, login.go,
// svid.go) and translates paths and answers (kv.go, leases.go, transit.go, sys.go). It makes no access decision and
// stores nothing.
package vaultapi

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
	"countersign.io/countersign/internal/telemetry/redact"
)

// MaxBody bounds a request's body, in bytes, with room for a pod's token. Decrypt and verify get proofRoom more.
const MaxBody = 2 * identity.MaxTokenBytes

// proofRoom is what a ciphertext or a signature may add to the request that made it.
const proofRoom = 4 << 10

// requestTime bounds the work for one request, and ends before the port gives up writing the answer.
const requestTime = 15 * time.Second

// reconnectBefore is how long before the expiry of a client's certificate its connections are no longer kept open.
const reconnectBefore = 2 * time.Minute

// invalidToken is Vault's text for a token that has ended. Vault Agent logs in again only when it sees this.
const invalidToken = "2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n"

// Caller is a client with either a verified SVID or the token of a pod, a service account or an identity provider.
type Caller struct {
	ID        spiffeid.ID
	Serial    string         // of the X.509-SVID, in hex
	Basis     identity.Basis // of the SVID; the Service must check it at every call
	Mark      uint64         // of the SVID, likewise: the revision of the revocations that it was issued after
	Issued    time.Time      // the start of the SVID
	Authority string         // the ID of the SVID's authority
	Expires   time.Time      // the end of the SVID, or of the token that stands for it
	PodToken  string         // the Service must verify it at every call
	Until     time.Time      // when the credential of this request ends; zero at a login
	Addr      netip.AddrPort
	Request   string // the request's ID, which the client is told
}

// Version describes one value of a secret.
type Version struct {
	Number           uint64
	Created, Expires time.Time // a zero Expires means never
	// RenewBy is the earlier expiry to announce for a lease that can be extended. If it is zero, Expires is announced.
	RenewBy  time.Time
	Warnings []string // for the client; only Renewals.RenewLease sets them
}

// Secret is one value of a secret, or a database login.
type Secret struct {
	Version
	ID    string // of a login: its lease
	Value []byte
}

// Service holds the secrets and their policies. Every method must authorize the caller, must wrap a sentinel of package
// identity in each refusal, and must keep values and tokens out of its errors. It must refuse a pod's token with
// ErrUnauthenticated alone, so that a stranger does not learn why.
type Service interface {
	// Read returns a version of a secret (0: the newest), or a new login for database/NAME. It must record the read
	// first. The Handler clears the value.
	Read(ctx context.Context, c Caller, name string, version uint64) (Secret, error)
	// Versions describes the stored versions of a secret, oldest first.
	Versions(ctx context.Context, c Caller, name string) ([]Version, error)
	// List returns a sorted page of the names with this prefix. next is the following page's after, or empty.
	List(ctx context.Context, c Caller, prefix, after string) (names []string, next string, err error)
	// Identify returns the identities that the caller has now, or refuses it.
	Identify(ctx context.Context, c Caller) ([]string, error)
	// Note records the login of id, or a credential that was refused. It must not block.
	Note(c Caller, id string, err error)
}

// Config is what a Handler needs. All fields up to Log are required.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	Audience    string        // that JWT-SVIDs must have
	TokenTTL    time.Duration // the life of a token from its login or renewal
	Service     Service
	Authorities func() []identity.Authority
	// Seal and Open use a key that every member has.
	Seal, Open func(text, ad []byte) ([]byte, error)
	Ready      func() error // why this member cannot serve now
	Now        func() time.Time
	Log        *slog.Logger
	// Origins raises the per-address limits of shared addresses, and is told when one is reached. It may be nil.
	Origins *origins.Policy

	// The paths of the engines, which must not overlap. The defaults are secret, database and transit.
	KVMount, DatabaseMount, TransitMount string
	Leases                               Leases  // nil: leases can be neither renewed nor revoked
	Transit                              Transit // nil: every use of a key is denied
	// KVMounts replaces KVMount by several paths. Each serves the secrets under its prefix, which must end in a slash.
	KVMounts map[string]string
	// Revocations may be nil. Only this Handler then refuses a token that was revoked through it.
	Revocations Revocations
	Renewals    Renewals      // nil: a renewal answers with the time that is left
	TokenMaxTTL time.Duration // the age up to which a token is renewed; 0: TokenTTL
	// NoteUnserved records a request for a path outside all mounts, by the path's first directory. Like the Service, it
	// returns an error for a caller whose credential no longer counts. It may be nil.
	NoteUnserved func(ctx context.Context, c Caller, directory string) error
}

// Handler serves Vault's HTTP API. Its port must request client certificates, and need not verify them.
type Handler struct {
	cfg      Config
	kvMounts []kvMount
	limits   *limits
	verified verified
	revoked  revoked
}

// New checks the configuration.
func New(cfg Config) (*Handler, error) {
	if cfg.TrustDomain.IsZero() || cfg.Audience == "" || cfg.TokenTTL <= 0 || cfg.Service == nil ||
		cfg.Authorities == nil || cfg.Seal == nil || cfg.Open == nil || cfg.Ready == nil || cfg.Now == nil ||
		cfg.Log == nil {
		return nil, fmt.Errorf("creating the Vault-compatible API: %w: a required field of vaultapi.Config is not "+
			"set. This is a bug in the calling program",
			identity.ErrInvalid)
	}
	kvMounts, err := kvMountsOf(cfg)
	if err != nil {
		return nil, fmt.Errorf("creating the Vault-compatible API: %w", err)
	}
	cfg.DatabaseMount = strings.TrimSuffix(cmp.Or(cfg.DatabaseMount, "database"), "/")
	cfg.TransitMount = strings.TrimSuffix(cmp.Or(cfg.TransitMount, "transit"), "/")
	return &Handler{cfg: cfg, kvMounts: kvMounts, limits: newLimits(cfg.Origins)}, nil
}

// request is an HTTP request in Vault's terms.
type request struct {
	*http.Request
	verb   string // GET, LIST, POST (also for PUT), or the method as it came
	path   string // below /v1/
	caller Caller
	shown  credential // once it is authenticated

	byToken bool // it has a token, and is no login
	explain bool // the caller may learn the cause of a 429 or 503
}

// envelope is the frame of most of Vault's answers.
type envelope struct {
	RequestID     string   `json:"request_id"`
	LeaseID       string   `json:"lease_id"`
	Renewable     bool     `json:"renewable"`
	LeaseDuration int64    `json:"lease_duration"`
	Data          any      `json:"data"`
	WrapInfo      any      `json:"wrap_info"`
	Warnings      []string `json:"warnings"`
	Auth          any      `json:"auth"`
}

// noContent is an answer without a body.
type noContent struct{}

type object = map[string]any

// refusal is an error with the status and the text that Vault would give.
type refusal struct {
	status int
	text   string
}

func (r refusal) Error() string { return r.text }

// ServeHTTP answers one request.
func (h *Handler) ServeHTTP(w http.ResponseWriter, hr *http.Request) {
	ctx, cancel := context.WithTimeout(hr.Context(), requestTime)
	defer cancel()
	from, _ := netip.ParseAddrPort(hr.RemoteAddr)
	r := &request{Request: hr.WithContext(ctx), verb: hr.Method, caller: Caller{Addr: from, Request: rand.Text()}}
	if list, _ := strconv.ParseBool(r.URL.Query().Get("list")); list && r.verb == http.MethodGet {
		r.verb = "LIST"
	} else if r.verb == http.MethodPut {
		r.verb = http.MethodPost
	}
	status := http.StatusOK
	answer, err := h.route(r)
	switch a := answer.(type) {
	case *envelope:
		if a != nil {
			a.RequestID = r.caller.Request
		}
	case noContent:
		status = http.StatusNoContent
	case health:
		status = a.status
	}
	if err != nil {
		status, answer = h.report(r, err)
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	if status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", "1")
	}
	// A client that pools connections would otherwise never reach another member behind the same name.
	if status == http.StatusServiceUnavailable {
		w.Header().Set("Connection", "close")
	}
	// A client can show a renewed SVID only on a new connection.
	if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 && (errors.Is(err, identity.ErrUnauthenticated) ||
		r.TLS.PeerCertificates[0].NotAfter.Sub(h.cfg.Now()) < reconnectBefore) {
		w.Header().Set("Connection", "close")
	}
	if w.WriteHeader(status); status != http.StatusNoContent {
		_ = json.NewEncoder(w).Encode(answer) // only the connection can fail
	}
}

// repeatedSlashes count as one. Vault 1.x redirects such a path, so its clients may have always sent one unnoticed.
var repeatedSlashes = regexp.MustCompile(`//+`)

func (h *Handler) route(r *request) (any, error) {
	var ok bool
	if r.path, ok = strings.CutPrefix(repeatedSlashes.ReplaceAllLiteralString(r.URL.Path, "/"), "/v1/"); !ok {
		return nil, identity.ErrNotFound
	}
	// A client that asks for wrapping may pass the answer through hands that must not see a secret.
	if !noWrapping(r.Header.Values("X-Vault-Wrap-TTL")) {
		return nil, refusal{http.StatusBadRequest, "response wrapping is not supported. Remove the X-Vault-Wrap-TTL " +
			"header"}
	}
	if ns := strings.Trim(r.Header.Get("X-Vault-Namespace"), "/"); ns != "" && ns != "root" {
		return nil, refusal{http.StatusBadRequest,
			"Countersign does not support Vault namespaces. Remove the X-Vault-Namespace header"}
	}
	switch r.path {
	case "sys/health":
		return h.health(r)
	case "sys/seal-status":
		return h.sealStatus(r)
	case "sys/leader": // vault status asks. Every member serves reads, so clients need know of no leader.
		return object{"ha_enabled": false, "is_self": false, "leader_address": ""}, r.only(http.MethodGet)
	}
	// A member that is behind may not know that an authority was revoked.
	if err := h.cfg.Ready(); err != nil {
		return nil, refusal{http.StatusServiceUnavailable,
			"this member is temporarily unavailable. Try again, or use another member"}
	}
	if loginPath.MatchString(r.path) {
		return h.login(r)
	}
	r.byToken = r.bearer() != ""
	if err := h.authenticate(r); err != nil {
		return nil, err
	}
	for _, m := range h.kvMounts {
		if rest, ok := below(r.path, m.path); ok {
			return h.kv(r, m, rest)
		}
	}
	if rest, ok := below(r.path, h.cfg.DatabaseMount); ok {
		return h.database(r, rest)
	}
	if rest, ok := below(r.path, h.cfg.TransitMount); ok {
		return h.transit(r, rest)
	}
	if rest, ok := below(r.path, "sys"); ok {
		return h.sys(r, rest)
	}
	if rest, ok := below(r.path, "auth/token"); ok {
		if rest != "lookup-self" && rest != "renew-self" && rest != "revoke-self" {
			return nil, refusal{http.StatusForbidden, "permission denied: this path is not supported. The supported " +
				"paths under auth/token/ are lookup-self, renew-self and revoke-self"}
		}
		return h.token(r, rest)
	}
	return nil, h.denyUnserved(r)
}

// denyUnserved answers a request for a mount that is not served, as Vault answers a token without a policy for it.
//
// The status must not be 404. Vault's Go client reports that as a secret that does not exist, so a mount that was left
// out of the settings could make External Secrets delete its Kubernetes Secrets. The text must not have the words
// "invalid token", on which Vault Agent would log in again and again.
func (h *Handler) denyUnserved(r *request) error {
	if h.cfg.NoteUnserved != nil {
		first, _, _ := strings.Cut(r.path, "/") // the rest may hold a token
		if err := h.cfg.NoteUnserved(r.Context(), r.caller, first+"/"); err != nil {
			return err
		}
	}

	return refusal{http.StatusForbidden, "permission denied: no mount is served at this path. The mounts here are " +
		strings.Join(slices.Sorted(maps.Keys(h.mounts())), ", ")}
}

// below reports whether a path is the folder or lies in it, and returns the rest.
func below(path, folder string) (rest string, ok bool) {
	if path == folder {
		return "", true
	}
	return strings.CutPrefix(path, folder+"/")
}

// noWrapping reports whether the header's values all say "none", as some clients' do by default.
func noWrapping(values []string) bool {
	return !slices.ContainsFunc(values, func(v string) bool { return v != "" && v != "0" })
}

// only refuses any other verb.
func (r *request) only(verb string) error {
	if r.verb != verb {
		return refusal{http.StatusMethodNotAllowed, "unsupported operation"}
	}
	return nil
}

// decode reads the request's body, which is JSON or empty.
func (r *request) decode(into any, limit int) error {
	return r.parseBody(limit, func(body []byte) error { return json.Unmarshal(body, into) })
}

// parseBody passes the request's body to parse, unless it is empty.
func (r *request) parseBody(limit int, parse func(body []byte) error) error {
	body, err := io.ReadAll(io.LimitReader(r.Body, int64(limit)+1))
	defer clear(body)
	if _, tooLong := errors.AsType[*http.MaxBytesError](err); tooLong || len(body) > limit {
		return refusal{http.StatusRequestEntityTooLarge, fmt.Sprintf("the request body has more than %d bytes", limit)}
	}
	if err == nil && len(body) > 0 {
		err = parse(body)
	}
	if err != nil { // the parser's error may quote a token
		return refusal{http.StatusBadRequest, "failed to parse JSON input"}
	}
	return nil
}

// report turns an error into Vault's status and body. Clients compare the text "permission denied", and take a 404
// without errors for a secret that does not exist.
func (h *Handler) report(r *request, err error) (int, object) {
	status, texts := http.StatusInternalServerError, []string{"internal error"}
	level := slog.LevelDebug
	own, isOwn := errors.AsType[refusal](err)
	switch {
	case isOwn:
		status, texts[0] = own.status, own.text
	case errors.Is(err, identity.ErrUnavailable), r.Context().Err() != nil:
		status, texts[0] = http.StatusServiceUnavailable,
			"this member is temporarily unavailable. Try again, or use another member"
	case errors.Is(err, identity.ErrExhausted):
		status, texts[0] = http.StatusTooManyRequests, "rate limit quota exceeded"
	case errors.Is(err, identity.ErrUnauthenticated) && r.byToken:
		status, texts[0] = http.StatusForbidden, invalidToken
	case errors.Is(err, identity.ErrUnauthenticated), errors.Is(err, identity.ErrDenied):
		status, texts[0] = http.StatusForbidden, "permission denied"
	case errors.Is(err, identity.ErrNotFound):
		status, texts = http.StatusNotFound, []string{}
	case errors.Is(err, identity.ErrInvalid), errors.Is(err, identity.ErrPrecondition):
		status, texts[0] = http.StatusBadRequest, identity.Printable(err.Error())
	}
	if r.explain && (errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrExhausted)) {
		texts[0] = identity.Printable(err.Error())
	}
	if !isOwn && status >= http.StatusInternalServerError && h.limits.logged.AllowN(h.cfg.Now(), 1) {
		level = slog.LevelWarn
	}
	rejected := errors.Is(err, identity.ErrUnauthenticated) || errors.Is(err, identity.ErrDenied)
	if rejected && loginPath.MatchString(r.path) && h.limits.loginsLogged.AllowN(h.cfg.Now(), 1) {
		level = max(level, slog.LevelInfo) // the client is not told the reason, so an admin must be able to find it
	}
	// The path stays out of the log: some of Vault's paths hold a token.
	h.cfg.Log.Log(r.Context(), level, "rejected a request from a Vault client",
		"request", r.caller.Request, "from", r.caller.Addr, "status", status, "error", err)
	for i := range texts {
		texts[i] = redact.String(texts[i])
	}
	return status, object{"errors": texts}
}

// secondsUntil rounds down, but never to 0, which Vault's clients take for "for ever".
func (h *Handler) secondsUntil(t time.Time) int64 {
	return max(1, int64(t.Sub(h.cfg.Now())/time.Second))
}
