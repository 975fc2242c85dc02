package idptest

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// IDToken signs an ID token of alice@example.org, who has the group platform, for the client countersign. changes are
// as for Token.
func (i *Issuer) IDToken(changes map[string]any) string {
	claims := map[string]any{"sub": "u-1", "email": "alice@example.org", "groups": []string{"staff", "platform"}}
	h := i.habits.Load()
	if h.Backdate > 0 {
		claims["iat"], claims["nbf"] = time.Now().Add(-h.Backdate).Unix(), time.Now().Add(-h.Backdate).Unix()
	}
	maps.Copy(claims, h.Claims)
	maps.Copy(claims, changes)
	return i.Token(claims)
}

// Tokens returns an ID token, and the access token that its at_hash names (OpenID Connect Core 1.0, section 3.1.3.6).
func (i *Issuer) Tokens(nonce string, changes map[string]any) (id, access string) {
	access = rand.Text()
	sum := sha256.Sum256([]byte(access))
	claims := map[string]any{"sub": "u-1", "at_hash": base64.RawURLEncoding.EncodeToString(sum[:16])}
	if nonce != "" {
		claims["nonce"] = nonce
	}
	maps.Copy(claims, changes)
	i.subjects.Store(access, claims["sub"])
	return i.IDToken(claims), access
}

// serveLogins approves every authorization code request and device request at once, and demands PKCE of both
// (RFC 7636). The device flow has no nonce (RFC 8628).
func (i *Issuer) serveLogins(mux *http.ServeMux) {
	grant := func(r *http.Request) string {
		code := rand.Text()
		i.check(r.ParseForm())
		i.grants.Store(code, r.Form)
		return code
	}
	answer := func(w http.ResponseWriter, status int, body map[string]any) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		_ = json.NewEncoder(w).Encode(body)
	}
	mux.HandleFunc("GET /auth", func(w http.ResponseWriter, r *http.Request) {
		query := url.Values{"code": {grant(r)}, "state": {r.FormValue("state")}, "iss": {"https://" + r.Host}}
		for scope := range strings.FieldsSeq(r.FormValue("scope")) {
			if offered := i.habits.Load().Scopes; offered != nil && !slices.Contains(offered, scope) {
				query.Set("error", "invalid_scope") // RFC 6749 section 4.1.2.1
			}
		}
		http.Redirect(w, r, r.FormValue("redirect_uri")+"?"+query.Encode(), http.StatusFound)
	})
	mux.HandleFunc("POST /device", func(w http.ResponseWriter, r *http.Request) {
		if h := i.habits.Load(); h.Confidential && r.FormValue("client_secret") != h.Secret {
			answer(w, http.StatusUnauthorized, map[string]any{"error": "invalid_client"})
			return
		}
		answer(w, http.StatusOK, map[string]any{
			"device_code": grant(r), "user_code": "ABCD-EFGH", "verification_uri": "https://" + r.Host + "/activate",
			"interval": 1, "expires_in": 600,
		})
	})
	mux.HandleFunc("POST /token", func(w http.ResponseWriter, r *http.Request) {
		found, _ := i.grants.LoadAndDelete(r.FormValue("code") + r.FormValue("device_code"))
		asked, _ := found.(url.Values)
		proof := sha256.Sum256([]byte(r.FormValue("code_verifier")))
		if asked.Get("code_challenge") != base64.RawURLEncoding.EncodeToString(proof[:]) {
			answer(w, http.StatusBadRequest, map[string]any{"error": "invalid_grant"})
			return
		}
		if r.FormValue("client_secret") != i.habits.Load().Secret {
			answer(w, http.StatusBadRequest,
				map[string]any{"error": "invalid_request", "error_description": "client_secret is missing."})
			return
		}
		if r.Form.Has("device_code") {
			asked.Del("nonce")
		}
		id, access := i.Tokens(asked.Get("nonce"), map[string]any{"aud": asked.Get("client_id")})
		answer(w, http.StatusOK, map[string]any{"access_token": access, "id_token": id})
	})
	// OpenID Connect Core 1.0, section 5.3, with the errors of RFC 6750 section 3.
	mux.HandleFunc("GET /userinfo", func(w http.ResponseWriter, r *http.Request) {
		i.UserInfos.Add(1)
		token := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
		subject, known := i.subjects.Load(token)
		switch status := int(i.userInfoStatus.Load()); {
		case status != 0:
			answer(w, status, map[string]any{"error_description": "cannot serve " + token})
		case !known:
			w.Header().Set("WWW-Authenticate", `Bearer error="invalid_token"`)
			w.WriteHeader(http.StatusUnauthorized)
		default:
			claims := map[string]any{"sub": subject}
			maps.Copy(claims, i.habits.Load().UserInfo)
			answer(w, http.StatusOK, claims)
		}
	})
}
