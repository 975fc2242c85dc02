package platform

import (
	"context"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

const token, audience = "aGVhZA.Ym9keQ.c2ln", "api://countersign"

// source returns a Source whose every address is that of the handler. In env, URL stands for that address.
func source(t *testing.T, name string, env map[string]string, serve http.HandlerFunc) *Source {
	server := httptest.NewServer(serve)
	t.Cleanup(server.Close)
	local := map[string]string{
		"GCE_METADATA_HOST": server.Listener.Addr().String(), "AZURE_POD_IDENTITY_AUTHORITY_HOST": server.URL,
	}
	s, err := New(name, audience, func(k string) string {
		return local[k] + strings.ReplaceAll(env[k], "URL", server.URL)
	})
	if err != nil {
		t.Fatal(err)
	}
	s.pause = time.Millisecond
	return s
}

func wantToken(t *testing.T, s *Source) {
	t.Helper()
	got, err := s.Token(t.Context())
	if string(got) != token {
		t.Errorf("%s: got %q, %v", s.name, got, err)
	}
	clear(got) // as callers do
}

func wantError(t *testing.T, s *Source, says string) {
	t.Helper()
	_, err := s.Token(t.Context())
	if !strings.Contains(fmt.Sprint(err), says) || strings.Contains(err.Error(), "s3cret") {
		t.Errorf("%s: got %v, want %q", s.name, err, says)
	}
}

func TestServices(t *testing.T) {
	const aud = "api%3A%2F%2Fcountersign"
	for _, c := range []struct {
		name                    string
		env                     map[string]string
		uri, header, value, out string
	}{
		{
			"github", map[string]string{
				"ACTIONS_ID_TOKEN_REQUEST_URL":   "URL/idtoken?api-version=2.0",
				"ACTIONS_ID_TOKEN_REQUEST_TOKEN": "s3cret",
			},
			"/idtoken?api-version=2.0&audience=" + aud, "Authorization", "Bearer s3cret", `{"count":1,"value":"%s"}`,
		},
		{
			"gcp", nil,
			"/computeMetadata/v1/instance/service-accounts/default/identity?audience=" + aud + "&format=full",
			"Metadata-Flavor", "Google", "%s",
		},
		{
			"azure", map[string]string{"AZURE_CLIENT_ID": "c"},
			"/metadata/identity/oauth2/token?api-version=2018-02-01&client_id=c&resource=" + aud,
			"Metadata", "true", `{"access_token":"%s","expires_in":"3599"}`,
		},
		{
			"azure", map[string]string{"IDENTITY_ENDPOINT": "URL/msi/token", "IDENTITY_HEADER": "s3cret"},
			"/msi/token?api-version=2019-08-01&resource=" + aud, "X-IDENTITY-HEADER", "s3cret", `{"access_token":"%s"}`,
		},
	} {
		wantToken(t, source(t, c.name, c.env, func(w http.ResponseWriter, r *http.Request) {
			if r.RequestURI != c.uri || r.Header.Get(c.header) != c.value {
				t.Errorf("%s asks for %s with %v", c.name, r.RequestURI, r.Header)
			}
			fmt.Fprintf(w, c.out, token)
		}))
		for says, serve := range map[string]http.HandlerFunc{
			"returned 302": func(w http.ResponseWriter, r *http.Request) {
				http.Redirect(w, r, "/other", http.StatusFound)
			},
			"returned 400 (refused": func(w http.ResponseWriter, r *http.Request) {
				http.Error(w, "refused "+r.Header.Get(c.header)+" and eyJhbGciOi.s3cret.c2ln", 400)
			},
			"returned 403. Check": func(w http.ResponseWriter, _ *http.Request) {
				http.Error(w, "<p>s3cret", http.StatusForbidden)
			},
			"token is invalid": func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<html>s3cret") },
			"Token of at most": func(w http.ResponseWriter, _ *http.Request) {
				fmt.Fprintf(w, c.out, token+strings.Repeat("a", 1<<20))
			},
		} {
			wantError(t, source(t, c.name, c.env, serve), says)
		}
	}
}

// The failures are those that the SDKs retry: setIMDSRetryOptionDefaults in Azure's azidentity, and shouldRetry in
// Google's compute/metadata.
func TestPassingFailures(t *testing.T) {
	const hangUp = 0
	for _, c := range []struct {
		name             string
		status, failures int64
		asked            int64
	}{
		{"azure", 410, 12, 13}, {"azure", 410, 99, updateTries}, {"azure", 404, 1, 2}, {"azure", 429, 1, 2},
		{"gcp", 429, 1, 2}, {"gcp", 503, 9, tries}, {"gcp", hangUp, 2, 3}, {"azure", hangUp, 1, 2},
		{"gcp", 404, 1, 1}, {"azure", 400, 1, 1},
	} {
		var asked atomic.Int64
		s := source(t, c.name, nil, func(w http.ResponseWriter, _ *http.Request) {
			if asked.Add(1) <= c.failures {
				if c.status == hangUp {
					panic(http.ErrAbortHandler)
				}
				w.WriteHeader(int(c.status))
			}
			fmt.Fprintf(w, map[string]string{"azure": `{"access_token":%q}`, "gcp": "%s"}[c.name], token)
		})
		if _, err := s.Token(t.Context()); asked.Load() != c.asked || (err == nil) != (c.asked > c.failures) {
			t.Errorf("%+v: %v after %d requests", c, err, asked.Load())
		}
	}
}

func TestLocalSources(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir) // no real AWS CLI may run
	write := func(name, text string) {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	env := map[string]string{"NOMAD_SECRETS_DIR": dir, "COUNTERSIGN_ID_TOKEN": token}
	wantError(t, source(t, "github", nil, nil), "id-token: write")
	wantError(t, source(t, "gitlab", nil, nil), "id_tokens")
	wantError(t, source(t, "nomad", env, nil), "file = true")
	wantError(t, source(t, "aws", nil, nil), "Install the AWS CLI")
	write("aws", "#!/bin/sh\necho AccessDenied >&2; exit 254\n")
	wantError(t, source(t, "aws", nil, nil), "AccessDenied")
	// The CLI prints its usage first. After an unknown command, it lists all that it knows.
	usage := strings.Repeat("usage: aws [options] <command>\n", 20)
	for says, cause := range map[string]string{
		"too old":          "aws: error: argument operation: Invalid choice, valid choices are:\n" + usage,
		"is not enabled":   "An error occurred (OutboundWebIdentityFederationDisabledException): it is not enabled",
		": Unable to find": "Unable to find credentials",
	} {
		write("aws", "#!/bin/sh\necho '"+usage+cause+"' >&2; exit 252\n")
		wantError(t, source(t, "aws", nil, nil), says)
	}

	write("nomad_countersign.jwt", token)
	write("aws", "#!/bin/sh\n[ \"$*\" = 'sts get-web-identity-token --audience "+audience+
		" --signing-algorithm RS256 --query WebIdentityToken --output text' ] && echo "+token+"\n")
	for _, name := range []string{"gitlab", "nomad", "aws"} {
		wantToken(t, source(t, name, env, nil))
	}
}

func TestTokenIsReused(t *testing.T) {
	var asked atomic.Int64
	release := make(chan struct{})
	s := source(t, "gcp", nil, func(w http.ResponseWriter, _ *http.Request) {
		if asked.Add(1) > 1 {
			<-release
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		fmt.Fprint(w, token)
	})
	wantToken(t, s)
	s.next = time.Now().Add(time.Hour)
	wantToken(t, s)
	s.next = time.Time{}
	wantToken(t, s) // the last one, because the platform hangs
	s.mu.Lock()
	fetched := s.fetched
	s.mu.Unlock()
	if close(release); fetched != nil {
		<-fetched
	}
	wantToken(t, s) // and because it fails
	if n := asked.Load(); n < 2 {
		t.Errorf("%d requests", n)
	}
}

func TestAzureIsAskedThroughAnUpdate(t *testing.T) {
	backoff, total := retry.Backoff{Min: time.Second, Max: maxPause * time.Second}, time.Duration(0)
	for range updateTries - 1 {
		total += backoff.Next()
	}
	if total <= 70*time.Second {
		t.Errorf("the tries take %v, and an update 70 s", total)
	}
}

func TestRefusedConnectionIsTriedAgain(t *testing.T) {
	gone := httptest.NewServer(nil)
	gone.Close()
	s, _ := New("gcp", audience, func(string) string { return gone.Listener.Addr().String() })
	s.pause = time.Millisecond
	if wantError(t, s, "connection refused"); s.failing == nil {
		t.Error("it was tried only once")
	}
}

// The bodies have the forms of Azure's metadata service, App Service and Google's metadata server.
func TestReasonIsPassedOn(t *testing.T) {
	for says, body := range map[string]string{
		"(invalid_request several identities). Check": `{"error":"invalid_request",` +
			`"error_description":"several identities"}`,
		"(no such identity)":   `{"statusCode":400,"message":"no such identity","access_token":"s3cret"}`,
		"(audience is needed)": "audience is\nneeded\n",
	} {
		wantError(t, source(t, "azure", nil, func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, body, http.StatusBadRequest)
		}), says)
	}
}

func TestCallerThatGivesUpLearnsTheReason(t *testing.T) {
	ctx, giveUp := context.WithCancel(t.Context())
	defer giveUp()
	var asked atomic.Int64
	s := source(t, "azure", nil, func(w http.ResponseWriter, _ *http.Request) {
		if asked.Add(1) == 1 {
			http.Error(w, "updating", http.StatusGone)
			return
		}
		giveUp()
		<-t.Context().Done()
	})
	if _, err := s.Token(ctx); !strings.Contains(fmt.Sprint(err), "returned 410 (updating)") {
		t.Errorf("got %v, want the last answer", err)
	}
}

func TestExpiredTokenHidesNoReason(t *testing.T) {
	s := source(t, "gcp", nil, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "no account", 404) })
	for _, left := range []time.Duration{time.Hour, -time.Hour} {
		claims := fmt.Appendf(nil, `{"exp":%d}`, time.Now().Add(left).Unix())
		s.mu.Lock()
		s.token, s.next = []byte("aGVhZA."+base64.RawURLEncoding.EncodeToString(claims)+".c2ln"), time.Time{}
		s.mu.Unlock()
		if _, err := s.Token(t.Context()); strings.Contains(fmt.Sprint(err), "no account") != (left < 0) {
			t.Errorf("with a token that lasts %v: %v", left, err)
		}
	}
}
