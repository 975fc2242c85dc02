package member

import (
	"crypto/x509"
	"os"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/telemetry/metrics"
)

func expiryMetrics() []metrics.Def {
	use := label("use", "issuer", "web", "vault_api", "webhook", "syslog", "upstream_disk", "partner_roots",
		"x509pop_roots", "syslog_roots", "acme_roots", "federation_roots", "seal_vault_roots", "upstream_vault_roots",
		"upstream_disk_roots", "acme_server")
	return []metrics.Def{
		{Name: "countersign_own_svid_not_after_timestamp_seconds", Help: "When this member's own SVID ends."},
		{Name: "countersign_certificate_not_after_timestamp_seconds", Labels: use,
			Help: "When a certificate ends: of a chain the first to end, of a set of roots the last. " +
				"Absent for what is not configured."},
		{Name: "countersign_certificate_not_before_timestamp_seconds", Labels: use,
			Help: "When that certificate's validity began."},
		{Name: "countersign_vault_token_not_after_timestamp_seconds", Labels: label("use", "seal", "upstream"),
			Help: "When the token in a token_file ends. Absent unless Vault renews it no more and two thirds of its " +
				"life are over."},
	}
}

// certificateUses gives the label of each of CertificateFiles, except those that package public reports, and
// the roots of backups and traces, which have no metric.
var certificateUses = map[string]certificateUse{
	"audit.syslog.cert_file":      {label: "syslog", reread: true},
	"ca.upstream.disk.cert_file":  {label: "upstream_disk", reread: true},
	"ca.upstream.disk.roots_file": {label: "upstream_disk_roots", roots: true, reread: true},
	"x509pop.ca_file":             {label: "x509pop_roots", roots: true},
	"audit.syslog.ca_file":        {label: "syslog_roots", roots: true, reread: true},
	"public.tls.acme.ca_file":     {label: "acme_roots", roots: true, reread: true},
	"federation.web_ca_file":      {label: "federation_roots", roots: true, reread: true},
	"seal.vault.ca_file":          {label: "seal_vault_roots", roots: true, reread: true},
	"ca.upstream.vault.ca_file":   {label: "upstream_vault_roots", roots: true, reread: true},
}

type certificateUse struct {
	label  string
	roots  bool // any one of them will do, whereas a chain needs all
	reread bool // the member follows the file; otherwise it uses what it read at its start
}

// validity is that of a certificate. The zero value stands for none.
type validity struct{ from, until time.Time }

func validityOf(c *x509.Certificate) validity {
	if c == nil {
		return validity{}
	}
	return validity{c.NotBefore, c.NotAfter}
}

func (v validity) report(set metrics.Sink, use string) {
	set.Time("countersign_certificate_not_before_timestamp_seconds", v.from, use)
	set.Time("countersign_certificate_not_after_timestamp_seconds", v.until, use)
}

// limiting returns the validity of the certificate whose end makes the whole useless. It skips what it cannot parse.
func limiting(ders [][]byte, roots bool) (v validity) {
	for _, der := range ders {
		c, err := x509.ParseCertificate(der)
		if err == nil && (v.until.IsZero() || c.NotAfter.After(v.until) == roots) {
			v = validityOf(c)
		}
	}
	return v
}

// expiries keeps what was parsed for the scrape before, because parsing many roots would take longer than all the rest.
// It belongs to the scrape that is running.
type expiries struct {
	files    []watchedFile
	partners map[*identity.Bundle]validity // a bundle never changes
}

type watchedFile struct {
	certificateUse
	validity
	path string
	seen os.FileInfo
}

func newExpiries(c *config.Server) *expiries {
	e := &expiries{}
	for _, f := range CertificateFiles(c) {
		if use, ok := certificateUses[f.Setting]; ok {
			w := watchedFile{certificateUse: use, path: f.Path}
			w.read()
			e.files = append(e.files, w)
		}
	}
	return e
}

// read reads the file if it has changed. What it cannot read keeps its last validity, so that an alert does not end
// because the file is gone.
func (w *watchedFile) read() {
	info, err := os.Stat(w.path)
	if err != nil {
		return
	}
	if os.SameFile(info, w.seen) && info.Size() == w.seen.Size() && info.ModTime().Equal(w.seen.ModTime()) {
		return
	}
	raw, err := input.ReadFile(w.path, input.MaxBytes)
	if err != nil {
		return
	}
	blocks, _ := certfile.Blocks(raw) // damage was logged at the start
	var ders [][]byte
	for _, b := range blocks {
		ders = append(ders, b.Bytes)
	}
	w.seen = info
	if v := limiting(ders, w.roots); !v.until.IsZero() {
		w.validity = v
	}
}

func (e *expiries) collectFiles(set metrics.Sink) {
	for i := range e.files {
		w := &e.files[i]
		if w.reread {
			w.read()
		}
		w.report(set, w.label)
	}
}

// collectPartners reports the partner that is the first to be left without a valid root.
func (e *expiries) collectPartners(set metrics.Sink, bundles []*identity.Bundle) {
	var first validity
	kept := make(map[*identity.Bundle]validity, len(bundles))
	for _, b := range bundles {
		v, ok := e.partners[b]
		if !ok {
			v = limiting(b.X509, true)
		}
		kept[b] = v
		if !v.until.IsZero() && (first.until.IsZero() || v.until.Before(first.until)) {
			first = v
		}
	}
	e.partners = kept
	first.report(set, "partner_roots")
}

func (m *member) collectExpiries(set metrics.Sink, e *expiries) {
	if own, err := m.ca.MemberCertificate(); err == nil && own.Leaf != nil {
		set.Time("countersign_own_svid_not_after_timestamp_seconds", own.Leaf.NotAfter)
	}
	if chain := m.ca.IssuerChain(); len(chain) > 0 {
		limiting(chain[:1], false).report(set, "issuer")
	}
	validityOf(m.public.WebCertificate()).report(set, "web")
	validityOf(m.public.VaultAPICertificate()).report(set, "vault_api")
	validityOf(m.public.ACMEServerCertificate()).report(set, "acme_server")
	if m.webhook != nil {
		if c := m.webhook.Certificate(); c != nil {
			validityOf(c.Leaf).report(set, "webhook")
		}
	}
	e.collectFiles(set)
	var bundles []*identity.Bundle
	for _, f := range m.store.Federations() {
		if b := m.store.Federated(f.TrustDomain); b != nil {
			bundles = append(bundles, b)
		}
	}
	e.collectPartners(set, bundles)
	if v := m.data.Vault; v != nil {
		set.Time("countersign_vault_token_not_after_timestamp_seconds", v.Ending(), "seal")
	}
	if v := m.upstreamVault; v != nil {
		set.Time("countersign_vault_token_not_after_timestamp_seconds", v.Ending(), "upstream")
	}
}
