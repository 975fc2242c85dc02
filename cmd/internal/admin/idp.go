package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
)

// idpCommand returns the group "idp".
func idpCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "idp", Short: "Accept the OIDC tokens of CI systems, clouds and people"}
	a.flags(cmd)
	cmd.AddCommand(a.providerAdd(), a.providerList(), a.providerShow(), a.providerDelete())
	return cmd
}

func (a *admin) callProviders(cmd *cobra.Command, f func(context.Context, adminv1.ProvidersClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewProvidersClient(conn))
	})
}

func (a *admin) completeProviders(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		res, err := adminv1.NewProvidersClient(conn).ListProviders(ctx, &adminv1.ListProvidersRequest{})
		for _, p := range res.GetProviders() {
			names = append(names, p.Name+"\t"+p.Issuer)
		}
		return names, err
	})
}

func (a *admin) providerAdd() *cobra.Command {
	p := &adminv1.Provider{}
	req := &adminv1.AddProviderRequest{Provider: p}
	var jwksFile, caFile string
	var outlive time.Duration
	var people loginFlags
	cmd := a.declare(&cobra.Command{
		Use: "add NAME", Short: "Register an identity provider", Args: cobra.ExactArgs(1),
		ValidArgsFunction: a.completeProviders, // existing names are offered for --replace
		Aliases:           []string{"create"},
		Long: `Register an OpenID Connect issuer whose tokens authenticate workloads. docs/identities/ci-jobs.md is the
guide. A token gets an identity only from an entry with the selector idp:name:NAME; its claims become selectors of the
form idp:claim:CLAIM:VALUE.

Members find the keys by discovery, unless you give --jwks-file or --jwks-url. The member that you ask reads them first. It
refuses a provider that answers with anything but usable keys, and warns if it cannot reach the provider.

Some issuers, such as GitHub's, sign tokens for all their customers. They need --require with an ID of your account.

With --client-id, people log in with the provider instead, and workloads cannot use its tokens.
See docs/admin/login.md.`,
		Example: `  countersign idp add ci --issuer https://ci.example.org --audience countersign --require repository_owner_id=4711
  countersign idp add github --preset github --require repository_owner_id=4711
  countersign idp add nomad --preset nomad --issuer https://nomad.example.org --jwks-file jwks.json
  countersign idp add company --issuer https://sso.example.org --client-id countersign`,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			p.Name, p.Outlive = args[0], durationpb.New(outlive)
			if err := people.apply(cmd, p); err != nil {
				return err
			}
			if p.Jwks, err = input.ReadJSON(jwksFile); err != nil {
				return err
			}
			if jwksFile != "" && len(p.Jwks) == 0 { // which would mean discovery
				return fmt.Errorf("%w: --jwks-file %s is empty", identity.ErrInvalid, jwksFile)
			}
			if caFile != "" {
				if p.CaPem, err = readCAFile(cmd, caFile); err != nil {
					return err
				}
			}
			return a.callProviders(cmd, func(ctx context.Context, c adminv1.ProvidersClient) error {
				res, err := c.AddProvider(ctx, req)
				if err != nil {
					return err
				}
				warn(cmd, res.Warnings...)
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeProvider(res) })
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, done: "Registered identity provider NAME"})
	f := cmd.Flags()
	f.StringVar(&p.Preset, "preset", "",
		"github, gitlab, nomad, aws, gcp or azure (preview): sets the issuer and the claims")
	cli.ReadFlags(f, cli.AsWord, "preset")
	_ = cmd.RegisterFlagCompletionFunc("preset", cobra.FixedCompletions(
		[]string{"github", "gitlab", "nomad", "aws", "gcp", "azure"}, cobra.ShellCompDirectiveNoFileComp))
	f.StringVar(&p.Issuer, "issuer", "", "the exact issuer (`iss`) of its tokens")
	f.StringVar(&p.Audience, "audience", "", "the audience that tokens must have (default countersign)")
	f.StringArrayVar(&p.Require, "require", nil,
		"`CLAIM=VALUE` that every token must have (repeatable: of several values for one claim, any will do)")
	f.StringSliceVar(&p.Claims, "claim", nil,
		"a claim that becomes a selector, beside those of --preset and --require (repeatable; default all)")
	f.DurationVar(&outlive, "outlive", identity.DefaultOutlive,
		"how long an SVID or a database login may last after its token has expired, from 0 to 24h")
	f.StringVar(&jwksFile, "jwks-file", "", "a JSON Web Key Set to verify signatures with, without network")
	f.StringVar(&p.JwksUrl, "jwks-url", "", "where members fetch the JSON Web Key Set (https), instead of discovery")
	f.StringVar(&caFile, "ca-file", "", "PEM certificates trusted for fetching keys (default the system's)")
	f.BoolVar(&p.Agents, "agents", false,
		"let the cloud's virtual machines join as agents, with --preset aws, gcp or azure; see "+
			"docs/previews/instances-and-tpms.md (preview)")
	f.BoolVar(&req.Replace, "replace", false, "replace a provider of the same name; repeat all its flags")
	f.BoolVar(&req.KeyReplaced, "key-replaced", false, keyReplacedHelp)
	people.add(cmd)
	return cmd
}

// loginFlags are the flags of idp add for a provider that people log in with.
type loginFlags struct {
	clientID string
	ttl      time.Duration
	port     uint16
	settings adminv1.LoginSettings
}

func (l *loginFlags) add(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&l.clientID, "client-id", "", "let people log in, with this public OAuth client of the provider")
	f.StringVar(&l.settings.GroupsClaim, "groups-claim", "groups",
		"with --client-id: the claim that role bindings select")
	f.StringVar(&l.settings.NameClaim, "name-claim", "email", "with --client-id: the claim that names a person")
	f.StringSliceVar(&l.settings.Scopes, "scope", nil, "with --client-id: a scope to request beside openid "+
		"(repeatable; default email, profile, and groups if the provider offers it)")
	f.DurationVar(&l.ttl, "session-ttl", identity.DefaultSessionTTL,
		"with --client-id: how long a login lasts, from 1m to 24h")
	f.Uint16Var(&l.port, "redirect-port", 0,
		"with --client-id: the port in the redirect URI http://127.0.0.1:PORT/callback (default any)")
	f.StringVar(&l.settings.ClientSecret, "client-secret", "",
		"with --client-id: the secret of a desktop client, which Google requires; anyone can get it from the members")
	f.BoolVar(&l.settings.AllowNoNonce, "allow-no-nonce", false,
		"with --client-id: accept logins without a nonce (login --device), even if the issuer also issues tokens to "+
			"CI jobs")
	cmd.MarkFlagsMutuallyExclusive("client-id", "audience")
	cmd.MarkFlagsMutuallyExclusive("client-id", "outlive")
}

func (l *loginFlags) apply(cmd *cobra.Command, p *adminv1.Provider) error {
	if l.clientID != "" {
		l.settings.SessionTtl, l.settings.RedirectPort = durationpb.New(l.ttl), uint32(l.port)
		p.Audience, p.Login = l.clientID, &l.settings
		return nil
	}
	for _, name := range []string{
		"groups-claim", "name-claim", "scope", "session-ttl", "redirect-port", "client-secret", "allow-no-nonce",
	} {
		if cmd.Flag(name).Changed {
			return fmt.Errorf("%w: --%s applies only to a provider that people log in with, so it requires "+
				"--client-id", identity.ErrInvalid, name)
		}
	}
	return nil
}

func (a *admin) providerList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the identity providers, and whether the member has their keys", Args: cobra.NoArgs,
		Example: "  countersign idp list -o yaml",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.callProviders(cmd, func(ctx context.Context, c adminv1.ProvidersClient) error {
				res, err := c.ListProviders(ctx, &adminv1.ListProvidersRequest{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return providerTable(res.Providers...) })
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
}

func (a *admin) providerShow() *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show an identity provider", Args: cobra.ExactArgs(1),
		Example: "  countersign idp show ci", ValidArgsFunction: a.completeProviders,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callProviders(cmd, func(ctx context.Context, c adminv1.ProvidersClient) error {
				p, err := c.GetProvider(ctx, &adminv1.ProviderRequest{Name: args[0]})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), p, func() cli.Table { return describeProvider(p) })
			})
		},
	}
}

func (a *admin) providerDelete() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Delete an identity provider, and stop accepting its tokens",
		Args: cobra.ExactArgs(1),
		Long: `Remove an identity provider. Its tokens are rejected at once. Its workloads lose their secrets, database
logins and admin roles, and the agents of its instances are rejected. Peers accept the SVIDs that were already issued
until they expire. The entries that name the provider stay.`,
		Example:           "  countersign idp delete ci --dry-run\n  countersign idp delete ci",
		ValidArgsFunction: a.completeProviders,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callProviders(cmd, func(ctx context.Context, c adminv1.ProvidersClient) error {
				req := &adminv1.ProviderRequest{Name: args[0]}
				res, err := c.DeleteProvider(ctx, req)
				warn(cmd, res.GetWarnings()...)
				return err
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Deleted identity provider NAME"})
}

func describeProvider(p *adminv1.Provider) cli.Table {
	own := cli.Words{
		"name":    slices.Concat(cli.Row("name", p.Name), cli.Row("for", providerPurpose(p))),
		"require": cli.Row("requires", p.Require...),
		"keys":    cli.Row("keys", providerKeys(p)),
		"problem": nil,
	}
	if len(p.Jwks) == 0 && p.JwksUrl == "" {
		own["jwks"] = cli.Row("keys from", "discovery")
	}
	if p.Login != nil {
		own["audience"] = cli.Row("client ID", p.Audience)
	}
	if len(p.Claims) > 0 {
		own["claims"] = cli.Row("claims", "sub "+strings.Join(p.Claims, " "))
	} else if p.Login == nil {
		own["claims"] = cli.Row("claims", "all")
	}

	t := cli.Describe(p.Name, p, own)
	t.Advice = []string{"keys"}
	return t
}

func providerPurpose(p *adminv1.Provider) string {
	switch {
	case p.Login != nil:
		return "people"
	case p.Agents:
		return "workloads,agents"
	}
	return "workloads"
}

func providerTable(all ...*adminv1.Provider) cli.Table {
	t := cli.Table{Header: []string{"NAME", "FOR", "ISSUER", "AUDIENCE", "REQUIRES", "KEYS"}}
	t.Advice = []string{"KEYS"}
	for _, p := range all {
		t.Rows = append(t.Rows, []string{
			p.Name, providerPurpose(p), p.Issuer, p.Audience, orDash(strings.Join(p.Require, " ")), providerKeys(p),
		})
	}
	return t
}

func providerKeys(p *adminv1.Provider) string {
	if p.Problem != "" {
		return oneLine(number(p.Keys) + "; " + p.Problem)
	}
	return number(p.Keys)
}
