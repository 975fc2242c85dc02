package member

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"flag"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/internal/telemetry/metrics/metricstest"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/authority"
)

// A member that is still looking for its cluster reports that it is not ready, and omits the metrics of missing parts.
func TestMetricsBeforeReady(t *testing.T) {
	m := newMember(&config.Server{DataDir: filepath.Join(t.TempDir(), "absent")}, slog.New(slog.DiscardHandler))
	h, err := m.metrics()
	if err != nil {
		t.Fatal(err)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	text := w.Body.String()
	if w.Code != http.StatusOK || !strings.Contains(text, "\ncountersign_ready 0\n") ||
		strings.Contains(text, "countersign_leader") || strings.Contains(text, "countersign_disk") {
		t.Errorf("%d: %s", w.Code, text)
	}
}

var update = flag.Bool("update", false, "rewrite the tables of docs/reference/metrics.md")

func TestMetricsPage(t *testing.T) {
	const page = "../../docs/reference/metrics.md"
	for section, table := range map[string][]metrics.Def{
		"time": timingMetrics(), "cluster": clusterMetrics(), "trust": trustMetrics(), "expiry": expiryMetrics(),
		"decisions": decisionMetrics(), "secrets": secretMetrics(), "acme": acmeMetrics(),
	} {
		metricstest.CheckPage(t, page, "member: "+section, table, *update)
	}
	raw, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	explained := slices.Clone(expiryMetrics()[1].Labels[0].Values)
	for r := range identity.Refusals {
		explained = append(explained, r.Name())
	}
	for _, value := range explained {
		if !strings.Contains(string(raw), "`"+value+"`") {
			t.Errorf("%s does not explain the label's value %s", page, value)
		}
	}
}

// The tables bound the series, so the limit is checked with every value of every label at once.
func TestMetricsLimit(t *testing.T) {
	h, err := newMember(&config.Server{}, slog.New(slog.DiscardHandler)).metrics()
	if err != nil {
		t.Fatal(err)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	all := len(regexp.MustCompile(`(?m)^(go_|process_|countersign_build_info|countersign_log_lines)`).
		FindAllString(w.Body.String(), -1))
	if all < 30 {
		t.Fatalf("only %d series of the runtime", all)
	}
	for _, d := range append(metricsTable(), timingMetrics()...) {
		n := 1
		for _, l := range d.Labels {
			n *= len(l.Values)
		}
		all += n
	}
	t.Logf("%d series", all)
	if all > 310 {
		t.Errorf("a member can have %d series: at most 310", all)
	}
}

// wantValues checks the values other than 0 that read sets. A key is a name without its prefix, and the labels.
func wantValues(t *testing.T, read func(metrics.Sink), want map[string]float64) {
	t.Helper()
	got := map[string]float64{}
	read(func(name string, value float64, labels ...string) {
		if value != 0 {
			got[strings.Join(append([]string{strings.TrimPrefix(name, "countersign_")}, labels...), " ")] = value
		}
	})
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestMetricsOfRotationAndSeal(t *testing.T) {
	wantValues(t, func(set metrics.Sink) {
		collectRotations(set, []identity.Rotation{
			{Kind: identity.AuthorityX509, Phase: identity.RotationActivate, PhaseAt: time.Unix(7, 0)},
			{Kind: identity.AuthorityJWT, Phase: identity.RotationDone, PhaseAt: time.Unix(5, 0)},
		}, authority.Stats{Waiting: map[identity.AuthorityKind]int{"x509": 2, "jwt": 9}})
		collectSeal(set, []identity.SealTerm{
			{Number: 1, State: identity.SealRetired, CreatedAt: time.Unix(1, 0)},
			{Number: 2, State: identity.SealActive, CreatedAt: time.Unix(3, 0)},
		}, secret.Usage{ByTerm: map[uint32]int{1: 4, 2: 10}})
	}, map[string]float64{
		"rotation_phase x509 activate": 1, "rotation_phase_start_timestamp_seconds x509": 7, "rotation_waiting x509": 2,
		"seal_keys active": 1, "seal_keys retired": 1, "seal_key_created_timestamp_seconds": 3,
		"seal_secrets_to_rewrap": 4,
	})
}

func TestMetricsOfLeases(t *testing.T) {
	wantValues(t, func(set metrics.Sink) {
		collectDatabases(set, []secret.Database{{Name: "a"}, {Name: "b", Trouble: "down"}, {Name: "c", Restored: true}},
			[]*secret.Lease{
				{Database: "a"}, {Database: "b"}, {Database: "a", Ending: "x"},
				{Database: "a", Ending: "x", Trouble: "y"}, {Database: "b", Ending: "x"}, {Database: "c", Ending: "x"},
			})
	}, map[string]float64{
		"databases ready": 1, "databases failing": 1, "databases restored": 1, "database_leases_limit": 50_000,
		"database_leases live": 2, "database_leases ending": 1, "database_leases stuck": 3,
	})
}

func TestMetricsOfCertificates(t *testing.T) {
	public, key, _ := ed25519.GenerateKey(nil)
	ending := func(ends ...int64) (ders [][]byte) {
		for _, end := range ends {
			c := &x509.Certificate{NotBefore: time.Unix(0, 0), NotAfter: time.Unix(end, 0)}
			der, err := x509.CreateCertificate(rand.Reader, c, c, public, key)
			if err != nil {
				t.Fatal(err)
			}
			ders = append(ders, der)
		}
		return ders
	}
	file := filepath.Join(t.TempDir(), "certificates.pem")
	write := func(ders [][]byte) {
		var text []byte
		for _, der := range ders {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
		if err := os.WriteFile(file, text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	const end = "certificate_not_after_timestamp_seconds "
	write(ending(20, 10, 30))
	c := &config.Server{}
	c.X509Pop.CAFile, c.Audit.Syslog = file, &config.AuditSyslog{CertFile: file}
	e := newExpiries(c)
	wantValues(t, e.collectFiles, map[string]float64{end + "x509pop_roots": 30, end + "syslog": 10})
	// The member follows the client's certificate, but has its roots from its start. Damage changes nothing.
	for _, ders := range [][][]byte{ending(40), {[]byte("damaged")}} {
		write(ders)
		wantValues(t, e.collectFiles, map[string]float64{end + "x509pop_roots": 30, end + "syslog": 40})
	}

	// A partner's old root does not count once it has a successor.
	partners := []*identity.Bundle{{X509: ending(5, 90)}, {}, {X509: ending(60)}}
	for _, want := range []map[string]float64{
		{end + "partner_roots": 60}, {end + "partner_roots": 90}, {end + "partner_roots": 90}, {},
	} {
		wantValues(t, func(set metrics.Sink) { e.collectPartners(set, partners) }, want)
		partners = partners[:max(len(partners)-1, 0)]
	}
}
