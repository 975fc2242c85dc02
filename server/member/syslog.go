package member

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
)

// syslogSink reads the collector's roots again whenever it cannot send.
type syslogSink struct {
	audit.Confirmer
	next certfile.Follower[audit.Confirmer]
	used func(context.Context, error) // is told of each failure, and of each confirmed delivery
}

func (s *syslogSink) Write(ctx context.Context, lines []audit.Line) error {
	err := s.Confirmer.Write(ctx, lines)
	if err != nil { // it has closed its connection
		s.Confirmer, _ = s.next.Get() // there is one already
		s.used(ctx, err)
	}
	return err
}

func (s *syslogSink) Confirm(ctx context.Context) error {
	err := s.Confirmer.Confirm(ctx)
	s.used(ctx, err)
	return err
}

func newSyslogSink(c *config.AuditSyslog, member string) (_ *syslogSink, err error) {
	conf := &tls.Config{}
	if c.CertFile != "" {
		load := func() (*tls.Certificate, error) {
			cert, err1 := input.Read(c.CertFile)
			key, err2 := input.Read(c.KeyFile)
			if err := errors.Join(err1, err2); err != nil {
				return nil, err
			}
			defer clear(key)
			pair, err := certfile.KeyPair(cert, key)
			return &pair, err
		}
		if _, err := load(); err != nil {
			return nil, fmt.Errorf("%w: audit.syslog.cert_file and key_file: %w", identity.ErrInvalid, err)
		}
		// Read the files for each connection, so that a renewal needs no restart.
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return load() }
	}
	s := &syslogSink{used: func(context.Context, error) {}}
	s.next.Load = input.Roots("audit.syslog.ca_file", c.CAFile)
	s.next.Build = func(roots *x509.CertPool) (audit.Confirmer, error) {
		conf.RootCAs = roots // Syslog takes a copy
		sink, err := audit.Syslog(audit.SyslogConfig{Address: c.Address, TLS: conf, Member: member})
		if err != nil {
			return nil, err
		}
		return sink.(audit.Confirmer), nil
	}
	s.Confirmer, err = s.next.Get()
	return s, err
}
