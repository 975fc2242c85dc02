// Package platform gets a workload's OpenID Connect token from the CI system, scheduler or cloud that it runs on. It
// verifies nothing, because members do. No error contains a token.
package platform

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
)

const (
	// reuseFor is how long a token is used before the next is fetched. A token must last longer than that.
	reuseFor = time.Minute
	// retryAfter is how long a failure is remembered.
	retryAfter = 5 * time.Second
	patience   = 2 * time.Second
	// maxAnswer has room for a token and the JSON around it.
	maxAnswer = 2 * identity.MaxTokenBytes
)

var fetchers = map[string]func(*Source, context.Context) ([]byte, error){
	"aws": (*Source).aws, "azure": (*Source).azure, "gcp": (*Source).gcp, "github": (*Source).github,
	"gitlab": (*Source).gitlab, "nomad": (*Source).nomad,
}

// Names returns the known platforms, sorted.
func Names() []string { return slices.Sorted(maps.Keys(fetchers)) }

// Source provides the current token of one platform. It is safe for concurrent use.
type Source struct {
	name, audience string
	getenv         func(string) string
	pause          time.Duration // the unit of the pauses between tries

	mu      sync.Mutex
	token   []byte
	err     error
	failing error         // why the running fetch is trying again
	next    time.Time     // of the next fetch
	fetched chan struct{} // closed when the running fetch ends; nil: none runs
	giveUp  time.Time     // when callers stop waiting for it, if there is a token
}

// New fetches nothing. Every address and path comes from getenv, and only metadata services have a default.
func New(name, audience string, getenv func(string) string) (*Source, error) {
	if fetchers[name] == nil {
		return nil, fmt.Errorf("%w: --platform %q must be one of %s", identity.ErrInvalid, name,
			strings.Join(Names(), ", "))
	}
	return &Source{name: name, audience: audience, getenv: getenv, pause: time.Second}, nil
}

// Token returns a copy of the token. While the platform fails, it returns the last one until that expires. Once
// there is a token, it waits at most for patience, so that a platform that hangs does not stall a sidecar's callers.
func (s *Source) Token(ctx context.Context) ([]byte, error) {
	s.mu.Lock()
	if s.fetched == nil && !time.Now().Before(s.next) {
		if expired(s.token) { // a member's refusal of it would hide the platform's reason
			s.token = nil
		}
		s.fetched, s.giveUp, s.failing = make(chan struct{}), time.Now().Add(patience), nil
		go s.refresh(context.WithoutCancel(ctx), s.fetched)
	}
	fetched := s.fetched
	var impatient <-chan time.Time
	if s.token != nil && fetched != nil {
		impatient = time.After(time.Until(s.giveUp))
	}
	s.mu.Unlock()
	if fetched != nil {
		select {
		case <-fetched:
		case <-impatient:
		case <-ctx.Done():
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.failing != nil {
				return nil, fmt.Errorf("waiting for a token from %s: %v: %w", s.name, ctx.Err(), s.failing)
			}
			return nil, fmt.Errorf("%w: waiting for a token from %s: %v", identity.ErrUnavailable, s.name, ctx.Err())
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.token == nil {
		return nil, s.err
	}
	return bytes.Clone(s.token), nil
}

// expired reports whether a token says that it has expired.
func expired(token []byte) bool {
	_, rest, _ := strings.Cut(string(token), ".")
	payload, _, _ := strings.Cut(rest, ".")
	raw, _ := base64.RawURLEncoding.DecodeString(payload)
	var claims struct{ Exp float64 }
	return json.Unmarshal(raw, &claims) == nil && claims.Exp != 0 && claims.Exp <= float64(time.Now().Unix())
}

func (s *Source) refresh(ctx context.Context, done chan struct{}) {
	defer close(done)
	token, err := s.fetch(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fetched = nil; err == nil {
		s.token, s.next = token, time.Now().Add(reuseFor)
	} else {
		s.err, s.next = fmt.Errorf("getting a token from %s: %w", s.name, err), time.Now().Add(retryAfter)
	}
}

func (s *Source) fetch(ctx context.Context) ([]byte, error) {
	token, err := fetchers[s.name](s, ctx)
	if err != nil {
		return nil, err
	}
	token = bytes.TrimSpace(token)
	if len(token) > identity.MaxTokenBytes || !identity.IsCompact(token) || bytes.Count(token, []byte(".")) != 2 {
		return nil, fmt.Errorf("%w: the platform's token is invalid. Expected a JSON Web Token of at most %d bytes",
			identity.ErrInvalid, identity.MaxTokenBytes)
	}
	return token, nil
}

func unset(variable, advice string) error {
	return fmt.Errorf("%w: $%s is not set. %s", identity.ErrInvalid, variable, advice)
}

func (s *Source) github(ctx context.Context) ([]byte, error) {
	const urlVariable, tokenVariable = "ACTIONS_ID_TOKEN_REQUEST_URL", "ACTIONS_ID_TOKEN_REQUEST_TOKEN"
	for _, variable := range []string{urlVariable, tokenVariable} {
		if s.getenv(variable) == "" {
			return nil, unset(variable, "Give the job the permission id-token: write")
		}
	}
	return s.get(ctx, request{
		url: s.getenv(urlVariable), query: url.Values{"audience": {s.audience}}, proxy: http.ProxyFromEnvironment,
		header: "Authorization", value: "Bearer " + s.getenv(tokenVariable), field: "value",
		secret: s.getenv(tokenVariable), advice: "Check that the job has the permission id-token: write",
	})
}

func (s *Source) gitlab(context.Context) ([]byte, error) {
	const variable = "COUNTERSIGN_ID_TOKEN"
	if s.getenv(variable) == "" {
		return nil, unset(variable, "Add this variable under id_tokens in the job, and set aud to the identity "+
			"provider's audience")
	}
	return []byte(s.getenv(variable)), nil
}

func (s *Source) nomad(context.Context) ([]byte, error) {
	const variable = "NOMAD_SECRETS_DIR"
	if s.getenv(variable) == "" {
		return nil, unset(variable, "Use --platform nomad only inside a Nomad task")
	}
	token, err := input.ReadToken(filepath.Join(s.getenv(variable), "nomad_countersign.jwt"))
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the Nomad task's token (%v). Give the task an identity block with "+
			"name = \"countersign\", file = true, an aud and a ttl", identity.ErrInvalid, err)
	}
	return token, nil
}

func (s *Source) gcp(ctx context.Context) ([]byte, error) {
	host := cmp.Or(s.getenv("GCE_METADATA_HOST"), "metadata.google.internal")
	return s.get(ctx, request{
		url:    "http://" + host + "/computeMetadata/v1/instance/service-accounts/default/identity",
		query:  url.Values{"audience": {s.audience}, "format": {"full"}}, // full adds the project and the instance
		header: "Metadata-Flavor", value: "Google",
		advice: "Check that the workload runs on Google Cloud and has a service account",
	})
}

func (s *Source) azure(ctx context.Context) ([]byte, error) {
	host := cmp.Or(s.getenv("AZURE_POD_IDENTITY_AUTHORITY_HOST"), "http://169.254.169.254")
	r := request{
		url:    strings.TrimSuffix(host, "/") + "/metadata/identity/oauth2/token",
		query:  url.Values{"resource": {s.audience}, "api-version": {"2018-02-01"}},
		header: "Metadata", value: "true", field: "access_token", updates: true,
		advice: "Check that the workload runs on Azure with a managed identity, and that the audience is registered " +
			"in the tenant. If there are several managed identities, choose one with $AZURE_CLIENT_ID",
	}
	// App Service, Functions and Container Apps have a service of their own.
	if at, secret := s.getenv("IDENTITY_ENDPOINT"), s.getenv("IDENTITY_HEADER"); at != "" && secret != "" {
		r.url, r.header, r.value, r.secret = at, "X-Identity-Header", secret, secret
		r.query.Set("api-version", "2019-08-01")
	}
	if id := s.getenv("AZURE_CLIENT_ID"); id != "" {
		r.query.Set("client_id", id)
	}
	return s.get(ctx, r)
}
