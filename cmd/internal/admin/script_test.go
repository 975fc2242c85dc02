package admin

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus/testutil/promlint"
	"github.com/rogpeppe/go-internal/testscript"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest"
)

// TestMain lets the test binary act as countersign when a script starts it under that name.
func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == "countersign" {
		os.Exit(cli.Main(newRoot()))
	}
	os.Exit(m.Run())
}

// TestScripts runs testdata/script. Package clitest describes the common commands.
func TestScripts(t *testing.T) {
	clitest.CheckCoverage(t, newRoot())
	installPrograms(t)
	clitest.Run(t, map[string]clitest.Program{
		"countersign":       clitest.InProcess(newRoot),
		"countersign-agent": clitest.Process("countersign-agent"),
		"get":               httpGet,
	}, map[string]clitest.Command{
		"default-sockets": clitest.DefaultSockets,
		"member":          startMember,
		"issuer":          startIssuer,
		"clouds":          startClouds,
		"spire":           startSPIRE,
		"sample":          sampleWriter(t),
		"fake-member":     startFakeMember,
		"tls-servers":     startTLSServers,
		"svids":           writeSVIDs,
		"web-certificate": writeWebCertificate,
		"audit-log":       writeAuditLog,
		"traffic":         writeTraffic,
		"bad-backups":     writeBadBackups,
		"scrape":          scrape,
		"valid-jwks":      validJWKS,
	})
}

// installPrograms puts both programs on $PATH. It builds the agent with the race detector if the test has it, so that
// the two builds share their compiled packages.
func installPrograms(t *testing.T) {
	t.Helper()
	bin := t.TempDir()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(self, filepath.Join(bin, "countersign")); err != nil {
		t.Fatal(err)
	}
	info, ok := debug.ReadBuildInfo()
	race := ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
	build := exec.Command("go", "build", fmt.Sprint("-race=", race), "-ldflags=-w", "-o", bin,
		"../../countersign-agent")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("building the agent: %v: %s", err, out)
	}
	t.Setenv("PATH", bin+string(os.PathListSeparator)+os.Getenv("PATH"))
	t.Setenv("GORACE", "atexit_sleep_ms=0")
}

// httpGet is "get URL". It prints the body, and fails unless the status is 200. It does not verify certificates.
func httpGet(_ context.Context, args []string, _ io.Reader, stdout, stderr io.Writer) int {
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true}
	res, err := (&http.Client{Transport: transport, Timeout: 30 * time.Second}).Get(args[0])
	if err != nil {
		fmt.Fprintln(stderr, err)
		return 1
	}
	defer res.Body.Close()
	if _, err := io.Copy(stdout, res.Body); err != nil || res.StatusCode != http.StatusOK {
		fmt.Fprintln(stderr, res.Status, err)
		return 1
	}
	return 0
}

// scrape is "scrape ADDRESS". It prints the metrics, and checks that they are well formed, omit the host name and
// refuse a POST.
func scrape(_ *testing.T, ts *testscript.TestScript, args []string) {
	url := "http://" + args[0] + "/metrics"
	res, err := http.Get(url)
	ts.Check(err)
	defer res.Body.Close()
	raw, err := io.ReadAll(res.Body)
	ts.Check(err)
	text := string(raw)
	fmt.Fprint(ts.Stdout(), text)
	if kind := res.Header.Get("Content-Type"); res.StatusCode != http.StatusOK ||
		!strings.HasPrefix(kind, "text/plain") {
		ts.Fatalf("%s, content type %s", res.Status, kind)
	}
	if problems, err := promlint.New(strings.NewReader(text)).Lint(); err != nil || len(problems) > 0 {
		ts.Fatalf("%v %v", problems, err)
	}
	host, err := os.Hostname()
	ts.Check(err)
	if strings.Contains(text, host) && !compiledIn(ts, host) {
		ts.Fatalf("the metrics contain the host name %q", host)
	}
	post, err := http.Post(url, "text/plain", strings.NewReader("x"))
	ts.Check(err)
	post.Body.Close()
	if post.StatusCode != http.StatusMethodNotAllowed {
		ts.Fatalf("POST: %s", post.Status)
	}
}

// compiledIn reports whether one of the two programs contains the text. A host can have a name such as "work" or
// "leader", which the metrics contain on every host.
func compiledIn(ts *testscript.TestScript, text string) bool {
	return slices.ContainsFunc([]string{"countersign", "countersign-agent"}, func(name string) bool {
		path, err := exec.LookPath(name)
		ts.Check(err)
		program, err := os.ReadFile(path)
		ts.Check(err)
		return bytes.Contains(program, []byte(text))
	})
}

// validJWKS is "valid-jwks". It checks that go-jose finds exactly one valid key in the last stdout.
func validJWKS(_ *testing.T, ts *testscript.TestScript, _ []string) {
	var set jose.JSONWebKeySet
	ts.Check(json.Unmarshal([]byte(ts.ReadFile("stdout")), &set))
	if len(set.Keys) != 1 || !set.Keys[0].Valid() {
		ts.Fatalf("got %+v, want one valid key", set.Keys)
	}
}
