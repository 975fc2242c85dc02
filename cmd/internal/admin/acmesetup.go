package admin

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/api/acmetimer"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// printBinding prints a new binding key. As text, it adds the set-up of the common clients.
func (a *admin) printBinding(cmd *cobra.Command, b *adminv1.ACMEBinding) error {
	warn(cmd, append(b.Warnings, b.Account.GetWarnings()...)...)
	err := a.out.Print(cmd.OutOrStdout(), b, func() cli.Table {
		t := describeAccount(b.Account)
		t.Rows = append(t.Rows, [][]string{
			{"directory", orDash(b.Directory)}, {"key ID", b.KeyId}, {"HMAC key", b.HmacKey},
		}...)
		return t
	})
	if err != nil || a.out.String() != "table" {
		return err
	}
	if b.Directory == "" {
		cli.Linef(cmd.OutOrStdout(), "After you enable ACME, replace https://HOST:9443 below with acme_server.url.")
	}
	_, err = fmt.Fprint(cmd.OutOrStdout(), acmeSetup(b))
	return err
}

// challengeWords holds what each client is told about the challenge.
type challengeWords struct {
	note, certbot, lego, acmeSH, traefik, certManager string
	// trust is the file of roots for a client's first run. One that calls a DNS service needs the system's too.
	trust string
}

// wordsFor chooses the challenge that needs the least of the host.
func wordsFor(allowed []string) challengeWords {
	w := challengeWords{
		certbot: "--standalone", lego: "--http", acmeSH: "--standalone", trust: "roots.pem",
		traefik: "httpChallenge: {entryPoint: web}", certManager: "http01: {ingress: {}}",
	}
	switch {
	case slices.Contains(allowed, identity.ChallengeNone):
		w.acmeSH = "--webroot /var/lib/acme.sh" // it would insist on a free port 80
	case slices.Contains(allowed, identity.ChallengeHTTP):
		w.note = "If a web server already uses port 80, replace --standalone or --http with its document root:\n" +
			"--webroot -w DIR for certbot, --http --http.webroot DIR for lego, or -w DIR for acme.sh.\n"
	case slices.Contains(allowed, identity.ChallengeDNS):
		w = challengeWords{
			note: "For dns-01, replace PROVIDER with your DNS service, and add its credentials, also to the timer's\n" +
				"script. Give Caddy its option acme_dns, and Apache its MDChallengeDns01.\n",
			certbot: "--dns-PROVIDER", lego: "--dns PROVIDER", acmeSH: "--dns dns_PROVIDER", trust: "all-roots.pem",
			traefik: "dnsChallenge: {provider: PROVIDER}", certManager: "dns01: {PROVIDER: {}}",
		}
	default:
		w.note = "certbot and cert-manager cannot use tls-alpn-01, the only challenge of this account.\n"
		w.lego, w.acmeSH, w.traefik = "--tls", "--alpn", "tlsChallenge: {}"
	}
	return w
}

// traefikHours returns Traefik's certificatesDuration. It only selects a step: below 24, Traefik renews 20 minutes
// before the expiry, from 24 six hours before, and from 168 a day or two. The step must leave a third of the lifetime
// where one can, or "check" takes the certificate for overdue.
func traefikHours(ttl time.Duration) int {
	switch {
	case ttl <= time.Hour:
		return 1
	case ttl <= 18*time.Hour:
		return 24
	}
	return 168
}

// acmeSetup fills in acmeSetupText with the first name of the account, a challenge that it allows, and intervals that
// give a client several tries between half of a certificate's lifetime and its end.
func acmeSetup(b *adminv1.ACMEBinding) string {
	x, ttl := b.Account, b.Account.Ttl.AsDuration()
	directory, w := cmp.Or(b.Directory, "https://HOST:9443/acme/directory"), wordsFor(x.Challenges)
	name := slices.Concat(x.DnsNames, x.IpAddresses)[0]
	if common := strings.ToLower(x.CommonName); identity.MatchesDNS(x.DnsNames, common) {
		name = common // most clients would add it when they renew
	} else if strings.HasPrefix(name, "*") {
		name = "www." + strings.TrimLeft(name, "*.")
	}
	mail, flag, field := name, "-d", "dnsNames"
	if len(x.DnsNames) == 0 {
		mail, flag, field = "acme.invalid", "--ip-address", "ipAddresses"
		w.note += "This account has only IP addresses, which older releases of most clients cannot order.\n"
	}
	period := acmetimer.Period(ttl)
	seconds := func(d time.Duration) string { return fmt.Sprintf("%ds", d/time.Second) }
	return strings.NewReplacer(
		"{DIRECTORY}", directory, "{PORT}", strings.TrimSuffix(directory, "/acme/directory"),
		"{KEY_ID}", b.KeyId, "{HMAC}", b.HmacKey, "{ACCOUNT}", x.Name, "{NAME}", name, "{EMAIL}", x.Name+"@"+mail,
		"{NOTE}", w.note, "{TRUST}", w.trust,
		"{CERTBOT}", w.certbot, "{LEGO}", w.lego, "{ACME_SH}", w.acmeSH,
		"{TRAEFIK}", w.traefik, "{SOLVER}", w.certManager, "{NAME_FLAG}", flag, "{NAME_FIELD}", field,
		"{KEY_EMAIL}", b.KeyId+"@"+mail, "{EVERY}", seconds(period), "{OFTEN}", seconds(min(period, 10*time.Minute)),
		"{HOURS}", strconv.Itoa(traefikHours(ttl)), "{DAYS}", strconv.Itoa(int(ttl/(48*time.Hour))),
	).Replace(acmeSetupText)
}
