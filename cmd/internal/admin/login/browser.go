package login

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// byBrowser runs the authorization code flow with PKCE and a loopback redirect (RFC 8252).
func byBrowser(ctx context.Context, cfg *Config, client *oauth2.Config, p *adminv1.LoginProvider,
	nonce string) (*oauth2.Token, error) {
	if !identity.IsHTTPS(client.Endpoint.AuthURL) { // the desktop would open any other scheme too
		return nil, fmt.Errorf("%w: cannot log in, because the identity provider's authorization_endpoint is not an "+
			"https URL",
			identity.ErrPrecondition)
	}
	l, err := net.Listen("tcp4", fmt.Sprint("127.0.0.1:", p.RedirectPort))
	if err != nil {
		return nil, fmt.Errorf("%w: cannot listen for the login redirect (%v). Stop the process that uses the port, "+
			"or use --device",
			identity.ErrPrecondition, err)
	}
	state, verifier, answers := rand.Text(), oauth2.GenerateVerifier(), make(chan url.Values, 1)
	server := &http.Server{Handler: callback(state, answers, cfg.Warn), ReadHeaderTimeout: 10 * time.Second}
	go func() { _ = server.Serve(l) }() // it ends with Close
	defer server.Close()

	client.RedirectURL = "http://" + l.Addr().String() + "/callback"
	cfg.Visit(client.AuthCodeURL(state, oauth2.S256ChallengeOption(verifier), oidc.Nonce(nonce)), "")
	var answer url.Values
	select {
	case answer = <-answers:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	switch {
	case answer.Has("iss") && answer.Get("iss") != p.Issuer: // RFC 9207
		return nil, fmt.Errorf("%w: the login response came from another issuer than the configured one",
			identity.ErrUnauthenticated)
	case answer.Get("error") != "":
		return nil, &oauth2.RetrieveError{
			ErrorCode: answer.Get("error"), ErrorDescription: answer.Get("error_description"),
		}
	case answer.Get("code") == "":
		return nil, errors.New("the provider's response has no authorization code")
	}
	return client.Exchange(ctx, answer.Get("code"), oauth2.VerifierOption(verifier))
}

// callback passes on the first redirect that has the state. Any web page can send others, so they end nothing.
func callback(state string, answers chan<- url.Values, warn func(string)) http.Handler {
	var warned sync.Once
	mux := http.NewServeMux()
	mux.HandleFunc("GET /callback", func(w http.ResponseWriter, r *http.Request) {
		query := r.URL.Query()
		if subtle.ConstantTimeCompare([]byte(query.Get("state")), []byte(state)) != 1 {
			warned.Do(func() {
				warn("ignored a browser redirect with the wrong state parameter, because it is not " +
					"for this login")
			})
			reply(w, http.StatusBadRequest, "This response does not belong to the login in progress, and was ignored.")
			return
		}
		reply(w, http.StatusOK, "You can close this page. Your terminal shows whether you are logged in.")
		select {
		case answers <- query:
		default:
		}
	})
	return mux
}

// reply sends a whole response before it returns, because the server may be closed right afterwards.
func reply(w http.ResponseWriter, code int, text string) {
	h := w.Header()
	h.Set("Content-Type", "text/plain; charset=utf-8")
	h.Set("Content-Length", fmt.Sprint(len(text)))
	h.Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	fmt.Fprint(w, text)
	_ = http.NewResponseController(w).Flush() // the login does not depend on the page
}
