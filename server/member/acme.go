package member

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/member/internal/acmeport"
)

// acmePort lets the port for ACME clients be bound before there is a server. Its Port is set before it runs.
type acmePort struct{ *acmeport.Port }

// federation.NewPublic looks for this method.
var _ interface{ IdleTimeout() time.Duration } = acmePort{}

// acmeSettings gives every member the accounts, also one without the port.
func (m *member) acmeSettings() server.ACME {
	s := server.ACME{Dial: m.dialKept}
	s.Journal = acmeport.JournalFile(m.data.File("acme.journal"))
	if c := m.c.ACMEServer; c.Listen != "" {
		s.Directory = "https://" + c.Host() + acmeport.DirectoryPath
	}
	return s
}

// connectACMEPort gives the port its handler, if it is configured.
func (m *member) connectACMEPort() (err error) {
	c, service := m.c.ACMEServer, m.server.ACME()
	if c.Listen == "" {
		return nil
	}
	m.acmePort.Port, err = acmeport.New(acmeport.Config{
		Member: m.c.Name, Host: c.Host(), Accounts: service, Issuer: service, Members: service,
		Network: acmeport.Network{
			Resolver: c.Resolver, HTTPPort: c.HTTPPort, TLSPort: c.TLSPort, RedirectHosts: c.RedirectHosts,
		},
		Bundle: m.store.WorkloadBundle, Now: m.hooks.now, Log: m.log,
	})
	if err == nil {
		service.SetPort(m.acmePort.Port)
	}
	return err
}

func (m *member) acmeCertificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	return m.ca.HostCertificate(m.c.ACMEServer.HostName())
}

// certifiedACMEHost returns the name in the port's certificate, if the cluster signs that certificate.
func (m *member) certifiedACMEHost() string {
	if c := m.c.ACMEServer; c.Listen != "" && c.CertFile == "" {
		return c.HostName()
	}
	return ""
}

// acmeTrouble says why the port cannot have a certificate although the member signs, as under an upstream's name
// constraints.
func (m *member) acmeTrouble() []string {
	if m.certifiedACMEHost() != "" {
		if _, err := m.acmeCertificate(nil); errors.Is(err, identity.ErrInvalid) {
			return []string{"the ACME server has no TLS certificate (" + err.Error() + "). Set " +
				"acme_server.cert_file, or change acme_server.url"}
		}
	}
	return nil
}

// dialKept is dialMember for a connection that is kept. The dialer does TLS, because gRPC would offer its own protocol.
func (m *member) dialKept(to identity.Member) (*grpc.ClientConn, error) {
	conf := mtls.Member(m.tls, to.ID)
	conf.NextProtos = []string{api.ALPNMember}
	return grpc.NewClient("passthrough:///"+to.Address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return m.dialer.DialTLS(ctx, address, conf)
		}))
}

func acmeMetrics() []metrics.Def {
	const absent = " Absent without acme_server."
	return []metrics.Def{
		{Name: "countersign_acme_accounts", Help: "ACME accounts." + absent},
		{Name: "countersign_acme_orders", Help: "Orders in this member's memory, including finished ones." + absent},
		{Name: "countersign_acme_certificates_total", Help: "ACME certificates that this member has signed." + absent},
		{Name: "countersign_acme_challenges_total", Labels: label("result", "valid", "invalid"),
			Help: "Challenges that this member has validated." + absent},
		{Name: "countersign_acme_forwarded_total", Labels: label("result", "answered", "lost"),
			Help: "Requests for another member's order. lost: the client must place a new order." + absent},
		{Name: "countersign_acme_problems_total",
			Help: "Refused requests and failed challenges, without stale nonces. The audit log says why." + absent},
	}
}

func (m *member) collectACME(set metrics.Sink) {
	if m.acmePort.Port == nil {
		return
	}
	s := m.acmePort.Stats()
	set("countersign_acme_accounts", float64(len(m.store.ACMEAccounts())))
	set("countersign_acme_orders", float64(s.Orders))
	set("countersign_acme_certificates_total", float64(s.Issued))
	set("countersign_acme_challenges_total", float64(s.ValidChallenges), "valid")
	set("countersign_acme_challenges_total", float64(s.FailedChallenges), "invalid")
	set("countersign_acme_forwarded_total", float64(s.Forwarded), "answered")
	set("countersign_acme_forwarded_total", float64(s.Lost), "lost")
	set("countersign_acme_problems_total", float64(s.Refused))
}
