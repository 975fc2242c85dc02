package acmeport

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
	"github.com/smallstep/certificates/api/render"

	"countersign.io/countersign/identity"
)

// newOrder (RFC 8555, section 7.4) stands in for smallstep's handler, which refuses a common name such as app_shop.
func (r *request) newOrder(w http.ResponseWriter, req *http.Request) error {
	ctx := req.Context()
	payload, err := r.verified(ctx)
	if err != nil {
		return err
	}
	var asked struct {
		acmeapi.NewOrderRequest
		Replaces string
	}
	switch err := json.Unmarshal(payload, &asked); {
	case err != nil:
		return problem(acme.ErrorMalformedType, 0, "%v", err)
	case len(asked.Replaces) > maxCertID:
		return problem(acme.ErrorMalformedType, 0, "the \"replaces\" field is not a valid certificate identifier")
	case !asked.NotBefore.IsZero() || !asked.NotAfter.IsZero():
		return problem(acme.ErrorMalformedType, 0, "notBefore and notAfter are not supported, because the ACME "+
			"account determines the certificate's lifetime. Remove them from the order")
	}
	account, err := r.cfg.Accounts.AccountOf(ctx, r.account, r.client)
	if err != nil {
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	o := &order{
		id: r.tag + rand.Text(), account: r.account, client: r.client, identifiers: asked.Identifiers,
		replaces: asked.Replaces,
	}
	if err := o.addNames(account); err != nil {
		return err
	}
	// Caddy stores a certificate under the name that it has ordered, and looks for it under its common name when it is
	// due. If those differ, it never renews.
	o.noCommonName = strings.Contains(r.userAgent, "CertMagic") && !o.has(account.CommonName)
	if account, err = r.cfg.Issuer.Check(o.asked()); err != nil {
		return r.problemOf(err, acme.ErrorRejectedIdentifierType)
	}
	if err := o.offerChallenges(account); err != nil {
		return err
	}
	now := r.cfg.Now()
	o.expires, o.ttl, o.commonName = now.Add(orderLife).UTC().Truncate(time.Second), account.TTL, account.CommonName
	if err := r.orders.add(o, now); err != nil {
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	out := r.describe(o)
	r.LinkOrder(ctx, out)
	w.Header().Set("Location", r.GetLink(ctx, acme.OrderLinkType, o.id))
	render.JSONStatus(w, req, out, http.StatusCreated)
	return nil
}

// onlyCommonName reports whether an identifier is the account's common name and none of its names. certbot, lego and
// Traefik order that too when they renew. The subject has it anyway, so it needs no proof, and it becomes no SAN.
func onlyCommonName(a *identity.ACMEAccount, id acme.Identifier) bool {
	name := strings.ToLower(id.Value)
	if address, err := netip.ParseAddr(name); err == nil {
		name = address.String()
	}
	return (id.Type == acme.DNS || id.Type == acme.IP) && a.CommonName != "" &&
		strings.EqualFold(id.Value, a.CommonName) &&
		!identity.MatchesDNS(a.DNSNames, name) && !slices.Contains(a.IPAddresses, name)
}

// addNames makes a name and an authorization of each identifier that is to become a SAN.
func (o *order) addNames(account *identity.ACMEAccount) error {
	ids := slices.DeleteFunc(slices.Clone(o.identifiers),
		func(id acme.Identifier) bool { return onlyCommonName(account, id) })
	switch {
	case len(ids) > identity.MaxDNSNames || len(o.identifiers) > identity.MaxDNSNames+1:
		return problem(acme.ErrorRejectedIdentifierType, 0, "an order may have at most %d names", identity.MaxDNSNames)
	case len(ids) == 0 && len(o.identifiers) > 0:
		return problem(acme.ErrorRejectedIdentifierType, 0,
			"the order contains only %s, the common name of ACME account %s. Add a DNS name or IP address that the "+
				"account allows", account.CommonName, o.account)
	case slices.ContainsFunc(ids, func(id acme.Identifier) bool { return id.Type != acme.DNS && id.Type != acme.IP }):
		return problem(acme.ErrorUnsupportedIdentifierType, 0, "only DNS names and IP addresses can be ordered")
	}
	if err := (&acmeapi.NewOrderRequest{Identifiers: ids}).Validate(); err != nil {
		return err
	}
	for _, id := range ids {
		name := strings.ToLower(id.Value)
		a := &authorization{kind: id.Type, token: newToken(), status: acme.StatusPending}
		a.name, a.wildcard = strings.CutPrefix(name, "*.")
		switch address, err := netip.ParseAddr(a.name); {
		case id.Type == acme.IP: // Validate has parsed it
			a.name = address.String()
			o.addresses = append(o.addresses, a.name)
		case err == nil:
			return problem(acme.ErrorRejectedIdentifierType, 0, "%s is an IP address, not a DNS name. Order it with "+
				"the identifier type \"ip\"", address)
		default:
			o.names = append(o.names, name)
		}
		o.authorizations = append(o.authorizations, a)
	}
	slices.Sort(o.names)
	slices.Sort(o.addresses)
	o.names, o.addresses = slices.Compact(o.names), slices.Compact(o.addresses)
	return nil
}

// newToken must be canonical base64url, because certbot decodes a token and encodes it again.
func newToken() string {
	raw := make([]byte, 24)
	rand.Read(raw)
	return base64.RawURLEncoding.EncodeToString(raw)
}

// offerChallenges gives each authorization the account's challenges that can prove its name.
func (o *order) offerChallenges(account *identity.ACMEAccount) error {
	for _, a := range o.authorizations {
		able := []acme.ChallengeType{acme.DNS01, acme.HTTP01, acme.TLSALPN01}
		if a.wildcard {
			able = []acme.ChallengeType{acme.DNS01}
		} else if a.kind == acme.IP {
			able = []acme.ChallengeType{acme.HTTP01, acme.TLSALPN01}
		}
		a.offered = slices.DeleteFunc(able,
			func(t acme.ChallengeType) bool { return !slices.Contains(account.Challenges, string(t)) })
		if slices.Contains(account.Challenges, identity.ChallengeNone) {
			a.status, a.tried = acme.StatusValid, identity.ChallengeNone
		} else if len(a.offered) == 0 {
			return problem(acme.ErrorRejectedIdentifierType, 0,
				"the wildcard name *.%s needs the challenge dns-01, which ACME account %s does not allow",
				a.name, account.Name)
		}
	}
	return nil
}
