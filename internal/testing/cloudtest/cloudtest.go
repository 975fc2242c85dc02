// Package cloudtest stands in for the token services of AWS, Google Cloud and Microsoft Entra ID, for tests. As they
// do, it finds the issuer's keys by discovery, and checks a token's signature, issuer, audience, subject and expiry.
// Each service's function names the document that it follows. None has been compared with the real service.
package cloudtest

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"io"
	"net/http"
	"regexp"
	"slices"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
)

// What the stand-ins have registered, and what they hand out.
const (
	AWSRole        = "arn:aws:iam::123456789012:role/shop"
	GoogleProvider = "//iam.googleapis.com/projects/123456/locations/global/workloadIdentityPools/spiffe/" +
		"providers/countersign"
	AzureTenant, AzureClient = "TENANT-ID", "CLIENT-ID"
	Granted                  = "granted-by-the-stand-in"
)

// maxGoogleSubject is the limit in Google's "Troubleshoot Workload Identity Federation", in bytes.
const maxGoogleSubject = 127

var (
	errSubject  = errors.New("the subject is not trusted")
	sessionName = regexp.MustCompile(`^[\w+=,.@-]{2,64}$`)
)

// Clouds is an http.Handler. It serves STS at /, Google's STS at /v1/token, and Entra at /TENANT/oauth2/v2.0/token.
type Clouds struct {
	Issuer, Subject string         // the only ones that are trusted
	Roots           *x509.CertPool // verify the issuer's HTTPS
	// MaxSession is the AWS role's maximum session duration; 0: one hour, as for a new role.
	MaxSession time.Duration
	// Fault is called before each request. It returns 429 for throttling, 503 for an outage, or 0.
	Fault func() int

	mu   sync.Mutex
	last map[string]any
}

// LastClaims returns those of the last token that was accepted.
func (c *Clouds) LastClaims() map[string]any {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last
}

// ServeHTTP answers a request.
func (c *Clouds) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	has := func(name, value string) bool { return r.PostFormValue(name) == value }
	if c.Fault != nil {
		if status := c.Fault(); status != 0 {
			answerFault(w, r, status)
			return
		}
	}
	switch r.URL.Path {
	case "/":
		c.aws(w, r)
	case "/v1/token": // RFC 8693, and the method token of Google's Security Token Service API
		err := errors.New("not a token exchange at this provider")
		if has("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange") && has("audience", GoogleProvider) &&
			has("subject_token_type", "urn:ietf:params:oauth:token-type:jwt") {
			err = c.verify(r.PostFormValue("subject_token"), []string{GoogleProvider, "https:" + GoogleProvider},
				jose.RS256, jose.ES256)
		}
		code := "invalid_grant"
		if err == nil && len(c.Subject) > maxGoogleSubject {
			code, err = "invalid_request", errors.New("the mapped attribute google.subject is too long")
		}
		answerOAuth(w, code, err)
	case "/" + AzureTenant + "/oauth2/v2.0/token": // RFC 7523 section 2.2, and Entra's client credentials flow
		// "Important considerations and restrictions for federated identity credentials" supports only RS256.
		err := errors.New("not a client assertion of this application")
		if has("grant_type", "client_credentials") && has("client_id", AzureClient) &&
			has("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-bearer") {
			err = c.verify(r.PostFormValue("client_assertion"), []string{"api://AzureADTokenExchange"}, jose.RS256)
		}
		answerOAuth(w, "invalid_client", err)
	default:
		http.NotFound(w, r)
	}
}

func answerOAuth(w http.ResponseWriter, code string, err error) {
	w.Header().Set("Content-Type", "application/json")
	answer := map[string]any{
		"access_token": Granted, "token_type": "Bearer", "expires_in": 3600,
		"issued_token_type": "urn:ietf:params:oauth:token-type:access_token",
	}
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		answer = map[string]any{"error": code, "error_description": err.Error()}
	}
	_ = json.NewEncoder(w).Encode(answer)
}

// answerFault throttles or fails in the manner of the service that was asked.
func answerFault(w http.ResponseWriter, r *http.Request, status int) {
	throttled, code := status == http.StatusTooManyRequests, "temporarily_unavailable"
	switch r.URL.Path {
	case "/": // aws/aws-sdk-go-v2#2481: throttling has the status 400. For an outage, SDKs go by the status alone.
		if throttled {
			refuseAWS(w, http.StatusBadRequest, "Throttling", "Rate exceeded")
		} else {
			refuseAWS(w, status, "ServiceUnavailable", "the service is unavailable")
		}
		return
	case "/v1/token": // "Troubleshoot Workload Identity Federation"; the outage's code is in google-auth's _client.py
		if throttled {
			code = "quota_exceeded"
		}
	default: // "Microsoft Entra authentication and authorization error codes", and MSAL's throttled_http_client.py
		w.Header().Set("Retry-After", "1")
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	fmt.Fprintf(w, `{"error": %q}`, code)
}

const namespace = `xmlns="https://sts.amazonaws.com/doc/2011-06-15/"`

func refuseAWS(w http.ResponseWriter, status int, code, message string) {
	w.Header().Set("Content-Type", "text/xml")
	w.WriteHeader(status)
	fmt.Fprintf(w, "<ErrorResponse %s><Error><Type>Sender</Type><Code>%s</Code><Message>%s</Message></Error>"+
		"</ErrorResponse>", namespace, code, html.EscapeString(message))
}

// aws follows AssumeRoleWithWebIdentity in botocore's model of STS. That does not list ValidationError and
// AccessDenied, which all of the service's actions have.
func (c *Clouds) aws(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/xml")
	refuse := func(status int, code, message string) { refuseAWS(w, status, code, message) }
	life, err := time.Hour, error(nil)
	if seconds := r.PostFormValue("DurationSeconds"); seconds != "" {
		life, err = time.ParseDuration(seconds + "s")
	}
	if err != nil || r.PostFormValue("Action") != "AssumeRoleWithWebIdentity" ||
		r.PostFormValue("Version") != "2011-06-15" || !sessionName.MatchString(r.PostFormValue("RoleSessionName")) {
		refuse(http.StatusBadRequest, "ValidationError", "the request is malformed")
		return
	}
	err = c.verify(r.PostFormValue("WebIdentityToken"), []string{"sts.amazonaws.com"}, jose.RS256, jose.ES256)
	switch {
	case errors.Is(err, jwt.ErrExpired):
		refuse(http.StatusBadRequest, "ExpiredTokenException", err.Error())
	case err != nil && !errors.Is(err, errSubject):
		refuse(http.StatusBadRequest, "InvalidIdentityToken", err.Error())
	case err != nil || r.PostFormValue("RoleArn") != AWSRole:
		refuse(http.StatusForbidden, "AccessDenied", "Not authorized to perform sts:AssumeRoleWithWebIdentity")
	case life > cmp.Or(c.MaxSession, time.Hour):
		refuse(http.StatusBadRequest, "ValidationError", "DurationSeconds exceeds the role's MaxSessionDuration")
	default:
		fmt.Fprintf(w, "<AssumeRoleWithWebIdentityResponse %s><AssumeRoleWithWebIdentityResult><AssumedRoleUser>"+
			"<Arn>arn:aws:sts::123456789012:assumed-role/shop/%s</Arn></AssumedRoleUser><Credentials>"+
			"<AccessKeyId>ASIASTANDIN</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>"+
			"<SessionToken>%s</SessionToken><Expiration>%s</Expiration></Credentials>"+
			"</AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>", namespace,
			r.PostFormValue("RoleSessionName"), Granted, time.Now().Add(life).UTC().Format(time.RFC3339))
	}
}

func (c *Clouds) verify(token string, audiences []string, algorithms ...jose.SignatureAlgorithm) error {
	parsed, err := jwt.ParseSigned(token, algorithms)
	if err != nil {
		return err
	}
	var discovery struct {
		Issuer string `json:"issuer"`
		Keys   string `json:"jwks_uri"`
	}
	var keys jose.JSONWebKeySet
	if err := c.get(c.Issuer+"/.well-known/openid-configuration", &discovery); err != nil {
		return err
	}
	if discovery.Issuer != c.Issuer {
		return errors.New("the discovery document names another issuer")
	}
	if err := c.get(discovery.Keys, &keys); err != nil {
		return err
	}
	if slices.ContainsFunc(keys.Keys, func(k jose.JSONWebKey) bool { return k.Use != "sig" }) {
		return errors.New("a key's use is not sig") // Entra ID insists on it (concourse/concourse#9224)
	}
	var claims jwt.Claims
	var all map[string]any
	if err := parsed.Claims(keys, &claims, &all); err != nil {
		return err
	}
	if len(claims.Audience) != 1 || !slices.Contains(audiences, claims.Audience[0]) {
		return errors.New("incorrect token audience")
	}
	if claims.Expiry == nil || claims.IssuedAt == nil {
		return errors.New("exp or iat is missing")
	}
	if err := claims.ValidateWithLeeway(jwt.Expected{Issuer: c.Issuer}, 0); err != nil {
		return err
	}
	if claims.Subject != c.Subject {
		return errSubject
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = all
	return nil
}

// get reads a document without credentials.
func (c *Clouds) get(url string, into any) error {
	client := http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: c.Roots}, DisableKeepAlives: true},
	}
	resp, err := client.Get(url)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s answers %s", url, resp.Status)
	}
	return json.NewDecoder(io.LimitReader(resp.Body, 1<<20)).Decode(into)
}
