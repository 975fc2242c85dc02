//go:build integration

package consumers

import (
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/cloudtest"
)

// TestCloudManual runs docs/previews/cloud-logins.md. Three members publish to SeaweedFS, the clouds' own Python
// libraries log in, and the stand-ins verify each token by the bucket's documents. Every endpoint is on loopback.
func TestCloudManual(t *testing.T) {
	harness.Slow(t, "cloudsdks", "seaweedfs")
	harness.TypesManual(t)
	dir := t.TempDir()
	in := func(name string) string { return filepath.Join(dir, name) }
	s3, front, refuseWrites := publicBucket(t)
	clouds := &cloudtest.Clouds{
		Issuer: "https://" + s3.Address + "/backups/prod", Subject: "spiffe://example.org/shop",
		Roots: harness.PoolOf(t, s3.CAFile),
	}
	sts := httptest.NewTLSServer(clouds)
	defer sts.Close()
	// The front has the same certificate.
	harness.WriteFile(t, in("ca.pem"),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: sts.Certificate().Raw}))
	harness.WriteFile(t, in("key"),
		fmt.Appendf(nil, "aws_access_key_id = %s\naws_secret_access_key = %s\n", harness.S3Key, harness.S3Secret))

	page, err := os.ReadFile("../docs/previews/cloud-logins.md")
	if err != nil {
		t.Fatal(err)
	}
	here := strings.NewReplacer("https://sts.googleapis.com", sts.URL, "/usr/bin", harness.Bin, "/run/cloud", in("run"),
		"https://example-id.s3.eu-central-1.amazonaws.com/prod", clouds.Issuer,
		"/etc/countersign/oidc-bucket", in("key"),
		"s3://example-id/prod?region=eu-central-1", "s3://backups/prod?endpoint="+front)
	block := func(begins string) string {
		return here.Replace(regexp.MustCompile("(?s)```\\w+\n(" + regexp.QuoteMeta(begins) + ".*?)```").
			FindStringSubmatch(string(page))[1])
	}
	w := harness.NewWorldOf(t, harness.Bin, 3, block("oidc:")+"    ca_file: "+in("ca.pem")+"\n  max_age: 1s\n",
		func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	w.AgentTokenFlags = []string{"--label", "role=shop"}
	env := []string{
		"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "HOME=" + dir, "PYTHONPATH=" + cluster.Tool("cloudsdks"),
		"COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket, "SPIFFE_ENDPOINT_SOCKET=" + w.Agent().Endpoint(),
		"SSL_CERT_FILE=" + in("ca.pem"), "AWS_CA_BUNDLE=" + in("ca.pem"), "REQUESTS_CA_BUNDLE=" + in("ca.pem"),
		"AWS_EC2_METADATA_DISABLED=true", "AWS_ENDPOINT_URL_STS=" + sts.URL, "AZURE_AUTHORITY_HOST=" + sts.URL,
		"NO_GCE_CHECK=true", "GOOGLE_EXTERNAL_ACCOUNT_ALLOW_EXECUTABLES=1",
		"HTTPS_PROXY=http://127.0.0.1:1", "NO_PROXY=127.0.0.1", // a request for any other host fails on loopback
	}
	shell := &harness.Terminal{T: t, Ctx: w.Ctx, Dir: dir, Env: env, Enter: func(f func() error) error { return f() }}
	says := func(line, want string) {
		t.Helper()
		w.Eventually(line, func() error {
			if out, stderr, err := shell.Run(line); !strings.Contains(out+stderr, want) {
				return fmt.Errorf("want %q: %v: %s%s", want, err, out, stderr)
			}
			return nil
		})
	}
	script, _ := filepath.Abs("testdata/cloudsdks/login.py")
	login := func(variables, cloud string) {
		t.Helper()
		says(strings.Join(strings.Fields(variables), " ")+" python3 "+script+" "+cloud, cloudtest.Granted)
	}
	lines := harness.DutyLines(t)
	create, rotate, addClaims := lines[0].Text, lines[1].Text, lines[2].Text
	uid := fmt.Sprint("unix:uid:", os.Getuid())
	harness.DeclarePlaces(t, map[string]string{"unix:uid:1000": uid})
	shell.OK(strings.ReplaceAll(create, "unix:uid:1000", uid))

	harness.WriteFile(t, in("aws"),
		[]byte(strings.Replace(block("[default]"), "--region", "--sts-url "+sts.URL+" --region", 1)))
	harness.WriteFile(t, in("google"), []byte(block("{")))
	login("AWS_CONFIG_FILE=aws", "aws")
	login("GOOGLE_APPLICATION_CREDENTIALS=google", "google")
	says("countersign-agent cloud aws --sts-url "+sts.URL+" --role-arn "+cloudtest.AWSRole+"-other", "AccessDenied")
	says("countersign-agent cloud azure", "supports only RS256")

	// The rotation to RS256 waits while the bucket refuses, and tokens go on working.
	for _, m := range w.Members {
		file := filepath.Join(m.Dir, "server.yaml")
		old, _ := os.ReadFile(file)
		harness.WriteFile(t, file, append(old, "ca: {jwt_algorithm: RS256}\n"...))
		m.Stop()
		if err := w.RestartMember(w.Ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	refuseWrites.Store(true)
	says(rotate, "Old authority:")
	rotation := &harness.Rotation{World: w}
	rotation.Reaches("jwt", "it waits for the bucket alone", func(s harness.RotationStatus) bool {
		waiting := slices.DeleteFunc(s.Gate.Waiting, func(x struct{ Name, Because string }) bool {
			return x.Name == "settling"
		})
		return len(waiting) == 1 && waiting[0].Name == "oidc.publish" && strings.Contains(waiting[0].Because, "Denied")
	})
	says("countersign status", "the bucket of oidc.publish")
	login("AWS_CONFIG_FILE=aws", "aws")
	if s := rotation.Must("jwt"); s.Phase != "activate" {
		t.Fatalf("the rotation did not wait: %+v", s)
	}
	refuseWrites.Store(false)
	rotation.Reaches("jwt", "the new key signs", harness.Phase("revoke"))

	// The change also ends the agent's cached tokens.
	shell.OK(addClaims)
	says("countersign-agent cloud azure | cut -d. -f1", "eyJhbGciOiJSUzI1NiIs") // {"alg":"RS256",
	harness.WriteFile(t, in("files.yaml"), []byte(block("version: 1")))
	if _, err := w.Start("files", env, nil, filepath.Join(harness.Bin, "countersign-agent"), "files", "-c",
		in("files.yaml")); err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, in("google"), regexp.MustCompile(`\{"executable.*`).ReplaceAll([]byte(block("{")),
		fmt.Appendf(nil, `{"file": %q}`, in("run/jwt-google"))))
	login(block("AWS_WEB_IDENTITY"), "aws")
	login(block("AWS_WEB_IDENTITY"), "azure")
	login("GOOGLE_APPLICATION_CREDENTIALS=google", "google-file")
	if got := clouds.LastClaims(); got["team"] != "shop" || got["jti"] == nil ||
		got["https://aws.amazon.com/tags/principal_tags/team"] != "shop" {
		t.Errorf("the cloud saw the claims %v", got)
	}
}

// publicBucket starts SeaweedFS with a bucket that anybody may read. front is an endpoint that can refuse writes.
func publicBucket(t *testing.T) (s *harness.S3, front string, refuseWrites *atomic.Bool) {
	s, refuseWrites = harness.NewS3(t, "127.0.0.1"), new(atomic.Bool)
	file := filepath.Join(s.Dir, "identities.json")
	identities, _ := os.ReadFile(file)
	harness.WriteFile(t, file,
		[]byte(strings.Replace(string(identities), "[", `[{"name": "anonymous", "actions": ["Read"]}, `, 1)))
	c := &cluster.Cluster{Dir: s.Dir}
	t.Cleanup(c.Close)
	if _, err := c.Start("weed", []string{"HOME=" + s.Dir}, nil, s.Argv...); err != nil {
		t.Fatal(err)
	}
	s.MakeBucket(t, (&net.Dialer{}).DialContext)
	proxy := &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "https", s.Address },
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: harness.PoolOf(t, s.CAFile)}},
	}
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && refuseWrites.Load() {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	return s, server.URL, refuseWrites
}
