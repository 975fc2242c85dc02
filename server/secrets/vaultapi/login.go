package vaultapi

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// loginPath matches the login of a method at any mount, such as auth/kubernetes/prod/login.
var loginPath = regexp.MustCompile(`^auth/.+/login(/|$)`)

var errNoCredential = refusal{http.StatusBadRequest, "missing jwt: log in with a token in the field jwt, or with a " +
	"client certificate at auth/cert/login. Other methods, such as AppRole and passwords, are not supported"}

// login exchanges an SVID or a workload's token for a Vault token. It ignores the role, because policies name
// identities, and any token in the header, which clients keep sending after its end.
func (h *Handler) login(r *request) (*envelope, error) {
	if err := r.only(http.MethodPost); err != nil {
		return nil, err
	}
	if err := h.limits.countStranger(r.caller.Addr, h.cfg.Now()); err != nil {
		return nil, err
	}
	var body object
	if err := r.parseBody(MaxBody, func(text []byte) error { return parseLogin(text, &body) }); err != nil {
		return nil, err
	}

	c, err := h.fromLogin(r, body)
	if err == nil {
		h.limitLife(&c)
		err = h.admit(r, c)
	}
	if err == nil && c.PodToken == "" {
		svid := r.caller
		svid.Until = time.Time{}
		_, err = h.cfg.Service.Identify(r.Context(), svid)
	}
	var token string
	if err == nil {
		token, err = h.sealToken(c)
	}

	h.cfg.Service.Note(r.caller, c.ID, err)
	if err != nil {
		return nil, err
	}
	return h.granted(token, c), nil
}

// parseLogin also accepts a URL-encoded form, as Vault does. Almost any text is a valid form, so the form must have a
// token. Otherwise, a malformed credential could pass for a certificate login.
func parseLogin(body []byte, into *object) error {
	err := json.Unmarshal(body, into)
	if err == nil {
		return nil
	}

	form, formErr := url.ParseQuery(string(body))
	if formErr != nil || form.Get("jwt") == "" {
		return err
	}
	*into = object{"jwt": form.Get("jwt")}
	return nil
}

// fromLogin chooses one verifier by the credential, and never tries a second one.
func (h *Handler) fromLogin(r *request, body object) (credential, error) {
	var token string
	for name, value := range body {
		if name == "jwt" || (token == "" && strings.EqualFold(name, "jwt")) {
			text, _ := value.(string)
			token = strings.TrimSpace(text) // it often comes from a file
		}
	}
	if token == "" && r.asksForCertificateLogin(body) {
		return h.fromCertificate(r)
	}
	if token == "" {
		return credential{}, fmt.Errorf("%w: %w", identity.ErrUnauthenticated, errNoCredential)
	}

	claimed := peek(token)
	ownKey := slices.ContainsFunc(h.cfg.Authorities(), func(a identity.Authority) bool { return a.ID == claimed.keyID })
	if ownKey || (claimed.Issuer == "" && strings.HasPrefix(claimed.Subject, "spiffe://")) {
		return h.fromJWT(r, token)
	}
	return h.fromWorkloadToken(r, token, claimed)
}

// asksForCertificateLogin reports whether a login without a JWT says that its credential is the certificate.
//
// The certificate may be that of a proxy in front of the port, so the mere lack of a token is not enough. The client
// must use the path auth/cert/login with no other credential, or send only the field name, which no other method has.
func (r *request) asksForCertificateLogin(body object) bool {
	if r.path != "auth/cert/login" {
		_, named := body["name"]
		return named && len(body) == 1
	}

	for field, value := range body {
		if field != "name" && field != "role" && value != nil && value != "" {
			return false
		}
	}
	return true
}

// fromWorkloadToken has the Service verify the token of a service account or an identity provider.
func (h *Handler) fromWorkloadToken(r *request, token string, claimed unverified) (credential, error) {
	workload := r.caller
	workload.PodToken = token
	ids, err := h.cfg.Service.Identify(r.Context(), workload)
	if err != nil {
		return credential{}, err
	}
	if len(ids) == 0 {
		return credential{}, fmt.Errorf("%w: the workload has no identity", identity.ErrDenied)
	}

	c := credential{Method: "jwt", ID: ids[0], PodToken: token, Until: claimed.Expiry.Time().Unix()}
	if strings.HasPrefix(claimed.Subject, "system:serviceaccount:") {
		c.Method = "kubernetes"
	}
	return c, nil
}
