package member

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"os"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/config"
)

// openAudit opens the audit log, with the sinks that the configuration names.
func (m *member) openAudit() error {
	outputs, err := auditOutputs(&m.c.Audit, m.c.Name)
	if err != nil {
		return err
	}
	for _, o := range outputs {
		if collector, ok := o.Sink.(*syslogSink); ok {
			collector.used = m.collectorUsed
		}
	}
	f := m.c.Audit.File
	c := audit.Config{
		Member: m.c.Name, MaxSize: f.MaxSize, Keep: f.Keep, KeepBytes: f.KeepBytes, Reserve: f.Reserve,
		Compress: f.Compress, Outputs: outputs,
		Deadline: m.c.Audit.Deadline, Sign: m.signCheckpoint, Now: m.hooks.now, Log: m.log,
		Doubt:  func() bool { s := m.serving.Load(); return s == nil || s.TimeInDoubt() },
		Synced: m.timings.synced,
	}
	if !f.Off {
		c.Dir = f.Dir
	}
	m.audit, err = audit.New(c)
	return err
}

// auditOutputs returns the sinks other than files. If files are off, syslog or else stdout becomes required, because
// every decision must be recorded.
func auditOutputs(c *config.Audit, member string) ([]audit.Output, error) {
	var out []audit.Output
	if c.Stdout {
		out = append(out, audit.Output{
			Name: "stdout", Required: c.File.Off && c.Syslog == nil, Sink: audit.Stream(os.Stdout),
		})
	}
	s := c.Syslog
	if s == nil {
		return out, nil
	}
	sink, err := newSyslogSink(s, member)
	if err != nil {
		return nil, err
	}
	return append(out, audit.Output{
		Name: "syslog " + s.Address, Required: s.Required || c.File.Off, Sink: sink, Setting: "audit.syslog",
		Mark: "syslog",
	}), nil
}

// signCheckpoint signs with the member's own SVID, so that the trust bundle is all that it takes to verify.
func (m *member) signCheckpoint(data []byte) (sig []byte, chain [][]byte, err error) {
	cert, err := m.ca.SigningCertificate()
	if err != nil {
		return nil, nil, err
	}
	key, ok := cert.PrivateKey.(crypto.Signer)
	if !ok {
		return nil, nil, errors.New("the member's key cannot sign")
	}
	digest := sha256.Sum256(data)
	sig, err = key.Sign(rand.Reader, digest[:], crypto.SHA256)
	return sig, cert.Certificate, err
}
