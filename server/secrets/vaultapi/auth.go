package vaultapi

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// tokenPrefix tells the tokens of logins from JWT-SVIDs, and names their format.
const tokenPrefix = "csv1."

// credential is what a client has proved. A token is a sealed credential, so no member has to remember it.
type credential struct {
	Method    string `json:"method"` // cert, jwt or kubernetes
	ID        string `json:"id"`     // of a pod: its first identity at the login, which grants nothing
	Serial    string `json:"serial,omitempty"`
	Authority string `json:"authority,omitempty"` // the ID of the one that signed the SVID
	// PodToken is the token of a pod, a service account or an identity provider. It is verified again at every request,
	// so that a login ends with its workload's identity, and counts only at members whose settings accept it.
	PodToken string `json:"pod_token,omitempty"`
	From     int64  `json:"from,omitempty"` // in Unix seconds
	Until    int64  `json:"until"`
	Limit    int64  `json:"limit,omitempty"` // up to which renewals may move Until
	Login    int64  `json:"login,omitempty"` // when the token was made, in Unix milliseconds

	Basis  identity.Basis    `json:"basis,omitzero"`   // of the SVID
	Issued int64             `json:"issued,omitempty"` // the start of the SVID, in Unix seconds
	Mark   uint64            `json:"mark,omitempty"`   // of the SVID; see package revocation
	sum    [sha256.Size]byte // of the token that it came in, if any
}

func (h *Handler) tokenAD() []byte {
	return identity.SealedAD(h.cfg.TrustDomain, "vault-token", "1", "credential")
}

// bearer returns the request's token, if it has one.
func (r *request) bearer() string {
	if token := r.Header.Get("X-Vault-Token"); token != "" {
		return token
	}
	if scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return strings.TrimSpace(token)
	}
	return ""
}

// authenticate establishes the caller. A token that is refused is not made up for by a certificate, which may be that
// of a proxy.
func (h *Handler) authenticate(r *request) error {
	var c credential
	var err error
	switch token := r.bearer(); {
	case token == "":
		c, err = h.fromCertificate(r)
	case strings.HasPrefix(token, tokenPrefix):
		c, err = h.openToken(token)
	default:
		c, err = h.fromJWT(r, token)
	}
	if err == nil {
		err = h.admit(r, c)
	}
	if err != nil {
		h.cfg.Service.Note(r.caller, c.ID, err)
	}
	return err
}

// admit makes the credential the request's, if it still counts.
func (h *Handler) admit(r *request, c credential) error {
	now := h.cfg.Now()
	if now.Unix() >= c.Until {
		return fmt.Errorf("%w: the credential of %s has expired", identity.ErrUnauthenticated, c.ID)
	}
	if now.Unix() < c.From {
		return fmt.Errorf("%w: the credential of %s is not valid yet by this member's clock",
			identity.ErrUnauthenticated, c.ID)
	}
	if c.PodToken == "" {
		if !slices.ContainsFunc(h.cfg.Authorities(),
			func(a identity.Authority) bool { return a.ID == c.Authority && authn.Vault.Trusts(a) }) {
			return fmt.Errorf("%w: the SVID of %s was signed by authority %s, which is tainted or revoked",
				identity.ErrUnauthenticated, c.ID, c.Authority)
		}
		id, err := spiffeid.FromString(c.ID)
		if err != nil {
			return fmt.Errorf("%w: %v", identity.ErrUnauthenticated, err)
		}
		r.caller.ID, r.caller.Serial, r.caller.Basis = id, c.Serial, c.Basis
		r.caller.Issued, r.caller.Mark = time.Unix(c.Issued, 0), c.Mark
		r.caller.Authority, r.caller.Expires = c.Authority, time.Unix(c.Until, 0)
	}
	r.shown, r.caller.PodToken, r.caller.Until = c, c.PodToken, time.Unix(c.Until, 0)
	return h.limits.callers.take(c.ID, now)
}

func (h *Handler) openToken(token string) (c credential, err error) {
	errToken := fmt.Errorf("%w: cannot decrypt the token. This cluster did not issue it, or has since deleted its "+
		"encryption key. Log in again",
		identity.ErrUnauthenticated)
	sealed, err := base64.RawURLEncoding.Strict().DecodeString(strings.TrimPrefix(token, tokenPrefix))
	if err != nil {
		return c, errToken
	}
	plain, err := h.cfg.Open(sealed, h.tokenAD())
	defer clear(plain)
	if err != nil || json.Unmarshal(plain, &c) != nil {
		return credential{}, errToken
	}
	if c.sum = sha256.Sum256(sealed); h.isRevoked(c) {
		return credential{}, fmt.Errorf("%w: the token of %s was revoked", identity.ErrUnauthenticated, c.ID)
	}
	return h.withRenewals(c)
}

func (h *Handler) sealToken(c credential) (string, error) {
	if !h.limits.tokens.AllowN(h.cfg.Now(), 1) {
		return "", errRate
	}
	c.Login = h.cfg.Now().UnixMilli()
	plain, err := json.Marshal(c)
	if err != nil {
		return "", err
	}
	defer clear(plain)
	sealed, err := h.cfg.Seal(plain, h.tokenAD())
	if err != nil {
		return "", fmt.Errorf("encrypting a token: %w", err)
	}
	return tokenPrefix + base64.RawURLEncoding.EncodeToString(sealed), nil
}

// granted describes a token. It is always called renewable, because some clients only log in again after a renewal has
// given them too little time, as Vault's does at a token's maximum life.
func (h *Handler) granted(token string, c credential) *envelope {
	return &envelope{Auth: object{
		"client_token": token, "accessor": "", "policies": []string{"default"}, "token_policies": []string{"default"},
		"metadata": object{"spiffe_id": c.ID}, "lease_duration": h.secondsUntil(time.Unix(c.Until, 0)),
		"renewable": true, "entity_id": "", "token_type": "service", "orphan": true, "num_uses": 0,
	}}
}

// token serves the calls of a token about itself.
func (h *Handler) token(r *request, call string) (any, error) {
	c := r.shown
	if _, err := h.cfg.Service.Identify(r.Context(), r.caller); err != nil {
		if call == "renew-self" && r.verb == http.MethodPost && isUndecided(err) {
			answer := h.granted(r.bearer(), c)
			answer.Warnings = []string{"the token was not extended: " + undecidedText}
			return answer, nil
		}
		return nil, err
	}
	switch call {
	case "lookup-self":
		if r.verb == http.MethodPost { // Vault takes both
			r.verb = http.MethodGet
		}
		ttl := h.secondsUntil(r.caller.Until)
		return &envelope{Data: object{
			"id": r.bearer(), "accessor": "", "display_name": c.ID, "meta": object{"spiffe_id": c.ID},
			"path": "auth/" + c.Method + "/login", "policies": []string{"default"}, "type": "service", "orphan": true,
			"renewable": true, "ttl": ttl, "creation_ttl": ttl, "explicit_max_ttl": 0, "num_uses": 0, "entity_id": "",
			"expire_time": r.caller.Until.UTC(),
		}}, r.only(http.MethodGet)
	case "renew-self":
		if err := r.only(http.MethodPost); err != nil {
			return nil, err
		}
		warnings := h.renewToken(r)
		answer := h.granted(r.bearer(), r.shown)
		answer.Warnings = warnings
		return answer, nil
	case "revoke-self":
		if err := r.only(http.MethodPost); err != nil {
			return nil, err
		}
		return h.revoke(r)
	}
	return nil, identity.ErrDenied
}
