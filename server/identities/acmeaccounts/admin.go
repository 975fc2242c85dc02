package acmeaccounts

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
)

const (
	listPage        = 100 // accounts; the largest has 26 KiB of names
	maxCertificates = 100 // in the description of one account
)

// Parse fills in the defaults, and checks the account by itself.
func Parse(td spiffeid.TrustDomain, in *adminv1.ACMEAccount) (*identity.ACMEAccount, error) {
	if in == nil {
		return nil, fmt.Errorf("%w: the request has no account", identity.ErrInvalid)
	}
	a := &identity.ACMEAccount{Name: in.Name, SPIFFEID: in.SpiffeId, Revision: in.Revision}
	a.ACMERules = identity.ACMERules{
		DNSNames:   slices.Compact(slices.Sorted(slices.Values(in.DnsNames))),
		Challenges: slices.Compact(slices.Sorted(slices.Values(in.Challenges))),
		TTL:        cmp.Or(in.Ttl.AsDuration(), identity.MaxX509TTL), MaxClients: max(1, int(in.MaxClients)),
		ManagedBy: in.ManagedBy, IPAddresses: in.IpAddresses, CommonName: in.CommonName,
	}
	if addresses, err := identity.ParseIPAddresses(in.IpAddresses); err == nil { // else the check below reports it
		a.IPAddresses = nil
		for _, address := range addresses {
			a.IPAddresses = append(a.IPAddresses, address.String())
		}
		slices.Sort(a.IPAddresses)
	}
	if len(a.Challenges) == 0 {
		a.Challenges = []string{identity.ChallengeDNS, identity.ChallengeHTTP, identity.ChallengeALPN}
	}
	if _, err := identity.ParseWorkloadID(td, a.SPIFFEID); err != nil {
		return nil, err
	}
	return a, identity.CheckACMEAccount(a)
}

// Request returns an account's name and rules, as a call that stores them has them.
func Request(a *identity.ACMEAccount) *adminv1.ACMEAccount {
	return &adminv1.ACMEAccount{
		Name: a.Name, SpiffeId: a.SPIFFEID, DnsNames: a.DNSNames, Challenges: a.Challenges, Ttl: durationpb.New(a.TTL),
		MaxClients: uint32(a.MaxClients), ManagedBy: a.ManagedBy, IpAddresses: a.IPAddresses, CommonName: a.CommonName,
	}
}

func (s *Service) toWire(a *identity.ACMEAccount) *adminv1.ACMEAccount {
	out := Request(a)
	out.Revision, out.KeyUsable, out.ClientCount = a.Revision, len(a.SealedKey) > 0, uint32(a.ActiveClients())
	if err := s.cfg.Access.CheckACMEAccount(a); err != nil {
		out.Warnings = append(out.Warnings, "the account cannot get certificates: "+err.Error())
	}
	return out
}

// examine tells whoever sets an account's names what they may not have meant. No case is refused, because
// a wildcard can cause each and still allow useful names.
func (s *Service) examine(r *effects.Report, a *identity.ACMEAccount) {
	names := identity.Issuance{IPAddresses: a.IPAddresses, CommonName: a.CommonName}
	for _, name := range a.DNSNames {
		names.DNSNames = append(names.DNSNames, strings.Replace(name, "**", "*", 1))
	}
	if err := s.cfg.Issuer.CheckNames(names); err != nil {
		r.Warn(warning.NamesRefused, "some orders will be rejected: %v", err)
	}
	r.WarnAll(warning.NamesRefused, s.cfg.Chain(a))
	if u, err := url.Parse(s.cfg.Directory); err == nil && mayPoseAs(a, u.Hostname()) {
		r.Warn(warning.NamesACMEPort, "the account's names include %s, so its clients could impersonate the ACME "+
			"server and give other hosts false roots. Narrow the names, or change acme_server.url", u.Hostname())
	}
}

// mayPoseAs includes the common name, by which some programs still verify a host.
func mayPoseAs(a *identity.ACMEAccount, host string) bool {
	if address, err := netip.ParseAddr(host); err == nil {
		host = address.String()
	}
	return identity.MatchesDNS(a.DNSNames, host) || slices.Contains(a.IPAddresses, host) ||
		host != "" && strings.EqualFold(a.CommonName, host)
}

// newKey makes a binding key for the caller.
func (s *Service) newKey(ctx context.Context, account string) (b identity.ACMEBinding, text string, err error) {
	key := make([]byte, 32)
	rand.Read(key)
	// The prefix leaves 226 random bits. It also keeps a client's command line from taking the key for a flag.
	text = redact.ACMEKeyPrefix + base64.RawURLEncoding.EncodeToString(key)[len(redact.ACMEKeyPrefix):]
	if key, err = base64.RawURLEncoding.DecodeString(text); err != nil {
		return b, "", fmt.Errorf("making a binding key: %w", err)
	}
	b.KeyID, b.BySecurity = account+keySeparator+rand.Text(), s.cfg.Access.HasSecurity(rpc.CallOf(ctx).Caller)
	b.SealedKey, err = s.cfg.Seal(key, identity.ACMEKeyAD(s.cfg.TrustDomain, account))
	return b, text, err
}

func (s *Service) binding(a *identity.ACMEAccount, key string) *adminv1.ACMEBinding {
	out := &adminv1.ACMEBinding{Directory: s.cfg.Directory, KeyId: a.KeyID, HmacKey: key, Account: s.toWire(a)}
	var r effects.Report
	s.examine(&r, a)
	out.Warnings = r.Texts()
	if out.Directory == "" {
		out.Warnings = append(out.Warnings, fmt.Sprintf("ACME is not enabled on member %s. Set acme_server.listen "+
			"and acme_server.url on every member (docs/identities/acme.md)", s.cfg.MemberID))
	}
	return out
}

// CreateACMEAccount creates an account, and returns its binding key.
func (s *Service) CreateACMEAccount(ctx context.Context,
	req *adminv1.CreateACMEAccountRequest) (*adminv1.ACMEBinding, error) {
	a, err := Parse(s.cfg.TrustDomain, req.Account)
	if err != nil {
		return nil, err
	}
	var key string
	if !req.WithoutKey {
		if a.ACMEBinding, key, err = s.newKey(ctx, a.Name); err != nil {
			return nil, err
		}
	}
	kept, _, err := s.commit(ctx, nil, a)
	if err != nil {
		return nil, fmt.Errorf("creating the ACME account: %w", err)
	}
	return s.binding(&kept, key), nil
}

// UpdateACMEAccount replaces an account's rules.
func (s *Service) UpdateACMEAccount(ctx context.Context, req *adminv1.ACMEAccount) (*adminv1.ACMEAccount, error) {
	a, err := Parse(s.cfg.TrustDomain, req)
	if err != nil {
		return nil, err
	}
	old, err := s.find(ctx, a.Name)
	if err != nil {
		return nil, err
	}
	a.ManagedBy = cmp.Or(a.ManagedBy, old.ManagedBy) // omitting the owner does not remove it
	kept, warnings, err := s.commit(ctx, old, a)
	if err != nil {
		return nil, fmt.Errorf("updating the ACME account: %w", err)
	}
	out := s.toWire(&kept)
	out.Warnings = append(out.Warnings, warnings...)
	return out, nil
}

func (s *Service) account(name string) (*identity.ACMEAccount, error) {
	a, ok := s.cfg.Store.ACMEAccount(name)
	if !ok {
		return nil, fmt.Errorf("%w: ACME account %.100q. To list the accounts, run: `countersign acme account list`",
			identity.ErrNotFound, name)
	}
	return a, nil
}

// RekeyACMEAccount replaces an account's binding key.
func (s *Service) RekeyACMEAccount(ctx context.Context,
	req *adminv1.RekeyACMEAccountRequest) (*adminv1.ACMEBinding, error) {
	old, err := s.find(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	b, key, err := s.newKey(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	kept, err := s.commitAs(ctx, old, old, func(ctx context.Context) (identity.ACMEAccount, error) {
		return s.cfg.Store.RekeyACMEAccount(ctx, req.Name, b, req.KeepClients, s.cfg.Now())
	})
	if err != nil {
		return nil, fmt.Errorf("replacing the ACME account's key: %w", err)
	}
	return s.binding(&kept, key), nil
}

// DeleteACMEAccount removes an account.
func (s *Service) DeleteACMEAccount(ctx context.Context,
	req *adminv1.DeleteACMEAccountRequest) (*adminv1.DeleteACMEAccountResponse, error) {
	old, err := s.find(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	rpc.About(ctx, old.SPIFFEID)
	if _, err := s.commitAs(ctx, old, nil, func(ctx context.Context) (none identity.ACMEAccount, _ error) {
		return none, s.cfg.Store.DeleteACMEAccount(ctx, req.Name, req.Revision)
	}); err != nil {
		return nil, fmt.Errorf("deleting the ACME account: %w", err)
	}
	return &adminv1.DeleteACMEAccountResponse{}, nil
}

// ListACMEAccounts lists a page of accounts.
func (s *Service) ListACMEAccounts(ctx context.Context,
	req *adminv1.ListACMEAccountsRequest) (*adminv1.ListACMEAccountsResponse, error) {
	out := &adminv1.ListACMEAccountsResponse{Directory: s.cfg.Directory}
	page := slices.DeleteFunc(s.cfg.Store.ACMEAccounts(),
		func(a identity.ACMEAccount) bool { return a.Name <= req.After })
	if len(page) > listPage {
		page, out.Next = page[:listPage], page[listPage-1].Name
	}
	var held survey
	if !req.RulesOnly && len(page) > 0 {
		held = s.survey(ctx, "")
		out.Warnings = held.warnings()
	}
	for i := range page {
		a := s.toWire(&page[i])
		if held.count(a); req.WithClients {
			a.Clients = s.clientsToWire(&page[i])
		}
		out.Accounts = append(out.Accounts, a)
	}
	return out, nil
}

// GetACMEAccount describes an account with its clients and certificates.
func (s *Service) GetACMEAccount(ctx context.Context,
	req *adminv1.GetACMEAccountRequest) (*adminv1.ACMEAccount, error) {
	a, err := s.account(req.Name)
	if err != nil {
		return nil, err
	}
	out, held := s.toWire(a), s.survey(ctx, a.Name)
	out.Warnings = append(out.Warnings, held.warnings()...)
	out.Clients = s.clientsToWire(a)
	held.count(out)
	all := held.latest(a.Name)
	for _, h := range all[:min(len(all), maxCertificates)] {
		out.Certificates = append(out.Certificates, &adminv1.ACMEAccount_Certificate{
			Client: h.Client, DnsName: h.FirstName, Authority: h.Authority, IssuedAt: api.TimeToWire(h.IssuedAt),
			NotAfter: api.TimeToWire(h.NotAfter), Overdue: held.overdue(h),
		})
	}
	return out, nil
}
