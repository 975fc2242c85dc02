//go:build aws

package seal

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// fakeAWS stands in for KMS (JSON 1.1), STS (query) and the instance metadata service, as their API references
// describe them. A ciphertext is the reversed plaintext.
type fakeAWS struct {
	url string

	mu       sync.Mutex
	scope    string // of the last request to KMS: ACCESS-KEY/DATE/REGION/...
	refusal  string // KMS's error code
	status   int    // of that
	stsFails bool
	onKMS    func(*http.Request)
}

func (f *fakeAWS) set(edit func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	edit()
}

// newFakeAWS replaces every AWS variable of the environment, so that the SDK's whole chain ends at the stand-in. The
// metadata service stays disabled, unless a test calls serveMetadata.
func newFakeAWS(t *testing.T) *fakeAWS {
	f := &fakeAWS{}
	s := httptest.NewServer(f)
	t.Cleanup(s.Close)
	f.url = s.URL
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": s.URL, "AWS_MAX_ATTEMPTS": "1",
		"AWS_ENDPOINT_URL_STS": s.URL, // the client that gets credentials ignores the general variable
		"AWS_CONFIG_FILE":      os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
		"AWS_EC2_METADATA_DISABLED": "true",
	} {
		t.Setenv(name, value)
	}
	return f
}

// serveMetadata lets the SDK ask for the instance's role and region, and sends those requests to the stand-in.
func (f *fakeAWS) serveMetadata(t *testing.T) {
	t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", f.url)
	t.Setenv("AWS_EC2_METADATA_DISABLED", "false")
}

func (f *fakeAWS) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case r.Header.Get("X-Amz-Target") != "":
		f.kms(w, r)
	case r.URL.Path == "/latest/api/token":
		w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "300")
		fmt.Fprint(w, "token")
	case strings.HasSuffix(r.URL.Path, "/instance-identity/document"):
		fmt.Fprint(w, `{"region": "ap-south-2"}`)
	case strings.HasSuffix(r.URL.Path, "/security-credentials/"):
		fmt.Fprint(w, "node")
	case strings.HasSuffix(r.URL.Path, "/security-credentials/node"):
		fmt.Fprint(w, `{"Code": "Success", "AccessKeyId": "NODE", "SecretAccessKey": "s", "Token": "t",
			"Expiration": "2999-01-01T00:00:00Z"}`)
	case f.stsFails:
		http.Error(w, "<ErrorResponse><Error><Code>IDPCommunicationError</Code></Error></ErrorResponse>", 400)
	default:
		fmt.Fprint(w, "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>POD</AccessKeyId>"+
			"<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>2999-01-01T00:00:00Z"+
			"</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>")
	}
}

func (f *fakeAWS) kms(w http.ResponseWriter, r *http.Request) {
	var in struct{ Plaintext, CiphertextBlob []byte }
	_ = json.NewDecoder(r.Body).Decode(&in)
	_, f.scope, _ = strings.Cut(r.Header.Get("Authorization"), "Credential=")
	if f.onKMS != nil {
		f.onKMS(r)
	}
	// Only a request with a ciphertext can have an invalid one.
	if f.refusal != "" && (f.refusal != "InvalidCiphertextException" || in.CiphertextBlob != nil) {
		w.WriteHeader(f.status)
		fmt.Fprintf(w, `{"__type": %q, "message": "said the stand-in"}`, f.refusal)
		return
	}
	reversed := func(b []byte) (out []byte) {
		for i := range b {
			out = append(out, b[len(b)-1-i])
		}
		return out
	}
	_ = json.NewEncoder(w).Encode(map[string]any{
		"KeyId": "key-1", "KeyMetadata": map[string]string{"KeyId": "key-1"},
		"CiphertextBlob": reversed(in.Plaintext), "Plaintext": reversed(in.CiphertextBlob),
	})
}

func tempFile(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func podRole(t *testing.T) {
	t.Setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/pod")
	t.Setenv("AWS_WEB_IDENTITY_TOKEN_FILE", tempFile(t, "a.b.c"))
}

func TestAWSFindsCredentialsAsItsToolsDo(t *testing.T) {
	for name, c := range map[string]struct {
		prepare          func(*testing.T)
		query, who, area string
	}{
		"the instance's role and region": {func(*testing.T) {}, "", "NODE", "ap-south-2"},
		"the pod's role":                 {podRole, "?region=eu-west-1", "POD", "eu-west-1"},
		"the pod's role, with no region": {podRole, "", "POD", "ap-south-2"},
		"a profile in the config file": {func(t *testing.T) {
			t.Setenv("AWS_PROFILE", "ca")
			t.Setenv("AWS_CONFIG_FILE", tempFile(t, "[profile ca]\nregion = eu-north-1\ncredential_process = echo "+
				`'{"Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": "s"}'`+"\n"))
		}, "", "PROCESS", "eu-north-1"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeAWS(t)
			f.serveMetadata(t)
			c.prepare(t)
			k, err := OpenKEK(t.Context(), "awskms:alias/x"+c.query, Options{})
			if err == nil {
				_, err = WrapChecked(t.Context(), k, []byte("keys"), []byte("place"))
			}
			f.set(func() {
				if err != nil || !strings.HasPrefix(f.scope, c.who+"/") || !strings.Contains(f.scope, c.area) {
					t.Errorf("signed as %q: %v", f.scope, err)
				}
			})
		})
	}
}

func TestAWSPodNeverUsesTheNodesRole(t *testing.T) {
	f := newFakeAWS(t)
	f.serveMetadata(t)
	podRole(t)
	f.set(func() { f.stsFails = true })
	_, err := OpenKEK(t.Context(), "awskms:alias/x?region=eu-west-1", Options{})
	f.set(func() {
		if !errors.Is(err, ErrAway) || !strings.Contains(err.Error(), "IDPCommunicationError") || f.scope != "" {
			t.Errorf("got %v, and KMS was called by %q; want a wait with STS's reason", err, f.scope)
		}
	})
}

// The sample is what release 0.3.0 wrapped, with go-kms-wrapping's awskms, at this stand-in.
func TestAWSOpensWhatWasReleased(t *testing.T) {
	f := newFakeAWS(t)
	podRole(t)
	t.Setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1") // the URI's endpoint comes first
	k, err := OpenKEK(t.Context(), "awskms:alias/x?region=eu-west-1&endpoint="+f.url, Options{})
	if err != nil {
		t.Fatal(err)
	}
	sample, err := os.ReadFile("testdata/awskms-0.3.0.bin")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := k.Unwrap(t.Context(), sample, []byte("place")); string(got) != "keys" {
		t.Errorf("got %q, %v", got, err)
	}
	if _, err := k.Unwrap(t.Context(), sample, []byte("else")); !errors.Is(err, ErrOpen) {
		t.Errorf("for another place: %v", err)
	}
	// A backup must open in that release too, which reads the mechanism and the key's ID.
	const keyInfo = "\x08\x01\x1a\x05key-1"
	now, err := k.Wrap(t.Context(), []byte("keys"), []byte("place"))
	if len(now) != len(sample) || !bytes.Contains(now, []byte(keyInfo)) || !bytes.Contains(sample, []byte(keyInfo)) {
		t.Errorf("wrapped as %x, %v; want the form of %x", now, err, sample)
	}
}

func TestAWSFailures(t *testing.T) {
	f := newFakeAWS(t)
	podRole(t)
	k, err := OpenKEK(t.Context(), "awskms:alias/x?region=eu-west-1", Options{})
	if err != nil {
		t.Fatal(err)
	}
	wrapped, err := k.Wrap(t.Context(), []byte("keys"), nil)
	if err != nil {
		t.Fatal(err)
	}
	for code, c := range map[string]struct {
		status int
		want   error
	}{
		"ThrottlingException": {400, ErrAway}, "KMSInternalException": {500, ErrAway},
		"DependencyTimeoutException": {503, ErrAway}, "KeyUnavailableException": {500, ErrAway},
		"AccessDeniedException": {400, ErrDenied}, "InvalidCiphertextException": {400, ErrOpen},
	} {
		f.set(func() { f.refusal, f.status = code, c.status })
		_, err := k.Unwrap(t.Context(), wrapped, nil)
		if !errors.Is(err, c.want) || !strings.Contains(err.Error(), code+": said the stand-in") {
			t.Errorf("%s: got %v, want %v", code, err, c.want)
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	f.set(func() { f.onKMS = func(r *http.Request) { cancel(); <-r.Context().Done() } })
	if _, err := k.Unwrap(ctx, wrapped, nil); !errors.Is(err, context.Canceled) || errors.Is(err, ErrOpen) {
		t.Errorf("while KMS hangs: %v", err)
	}
}

// A member keeps seal.key open for as long as it runs, and "seal rewrap" must work after its access key was replaced.
func TestAWSReadsNewCredentialsAfterAFailure(t *testing.T) {
	f := newFakeAWS(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "OLD")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "s")
	k, err := OpenKEK(t.Context(), "awskms:alias/x?region=eu-west-1", Options{})
	if err != nil {
		t.Fatal(err)
	}

	f.set(func() { f.refusal, f.status = "UnrecognizedClientException", 400 })
	if _, err := k.Wrap(t.Context(), []byte("keys"), nil); err == nil {
		t.Fatal("a deleted access key still works")
	}

	t.Setenv("AWS_ACCESS_KEY_ID", "NEW")
	f.set(func() { f.refusal = "" })
	_, err = k.Wrap(t.Context(), []byte("keys"), nil)
	f.set(func() {
		if err != nil || !strings.HasPrefix(f.scope, "NEW/") {
			t.Errorf("signed as %q: %v", f.scope, err)
		}
	})
}
