package admin

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/text/prose"
)

func federationCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "federation", Short: "Manage federation with other trust domains",
		Long: `Manage federation with other trust domains. The cluster fetches each partner's bundle at the interval that the bundle
suggests, and gives it to the workloads whose entries name that trust domain (entry create --federates-with).

To federate in both directions, run "invite" here and "accept" at the partner. Then accept here the token that the
partner's "accept" printed. docs/access/federation.md is the guide.`,
	}
	a.flags(cmd)
	cmd.AddCommand(federationInvite(a), federationAccept(a), federationPut(a, false), federationPut(a, true),
		federationDelete(a, "federation"), federationList(a), federationShow(a), federationRefresh(a))
	return cmd
}

// callFederation is like call, for the Federation service.
func (a *admin) callFederation(cmd *cobra.Command, f func(context.Context, adminv1.FederationClient) error) error {
	return a.connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
		return f(ctx, adminv1.NewFederationClient(c))
	})
}

func federationInvite(a *admin) *cobra.Command {
	var profile string
	cmd := &cobra.Command{
		Use: "invite", Short: "Print an invite token, with which another trust domain can trust this one",
		Args: cobra.NoArgs,
		Long: `Print an invite token, which the partner passes to "countersign federation accept TOKEN". It holds this trust domain's name,
its bundle endpoint and its current bundle.

The token is not secret, but anyone who alters it in transit can impersonate this trust domain to the partner. Send it
over a channel that both sides trust.`,
		Example: "  countersign federation invite > to-partner\n  countersign federation invite --profile https_web",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
				token, e, err := ownInvite(ctx, c, profile)
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), map[string]string{
					"token": token, "trust_domain": e.TrustDomain, "url": e.Url, "profile": e.Profile,
					"endpoint_id": e.EndpointId,
				},
					func() cli.Table { return cli.Table{Rows: [][]string{{token}}} })
			})
		},
	}
	profileFlag(cmd, &profile, "how partners reach this trust domain's bundle: "+
		"https_spiffe or https_web (default https_spiffe, if it is served)")
	return cli.BareValue(cmd)
}

func profileFlag(cmd *cobra.Command, into *string, usage string) {
	cmd.Flags().StringVar(into, "profile", "", usage)
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "profile")
	_ = cmd.RegisterFlagCompletionFunc("profile",
		cobra.FixedCompletions([]string{identity.ProfileSPIFFE, identity.ProfileWeb},
			cobra.ShellCompDirectiveNoFileComp))
}

// ownInvite returns the invite token of the member's own trust domain.
func ownInvite(ctx context.Context, c adminv1.FederationClient,
	profile string) (string, *adminv1.BundleEndpoint, error) {
	e, err := c.DescribeEndpoint(ctx, &adminv1.DescribeEndpointRequest{Profile: profile})
	if err != nil {
		return "", nil, err
	}
	b, err := api.BundleFromWire(e.Bundle)
	if err != nil {
		return "", nil, err
	}
	i := federation.Invite{
		TrustDomain: e.TrustDomain, URL: e.Url, Profile: e.Profile, EndpointID: e.EndpointId, Bundle: b,
	}
	token, err := i.Format()
	return token, e, err
}

func federationAccept(a *admin) *cobra.Command {
	var replace, quiet bool
	var profile string
	cmd := &cobra.Command{
		Use: "accept TOKEN", Short: "Accept another trust domain's invite, and print an invite to send back",
		Args: cobra.ExactArgs(1),
		Long: `Trust another trust domain, using the token that its "countersign federation invite" printed. The cluster stores the
bundle in the token, and from then on refreshes it from the partner's bundle endpoint.

The command prints this trust domain's own invite. For mutual trust, send that to the partner, who accepts it with
--no-token because no further reply is needed.

If TOKEN is "-", it is read from standard input.`,
		Example: `  countersign federation accept csf1.eyJ0cnVz... > to-partner
  countersign federation accept - --no-token < from-partner
  countersign federation accept - --dry-run -o yaml < from-partner`,
		RunE: func(cmd *cobra.Command, args []string) error {
			i, err := readInvite(cmd.InOrStdin(), args[0])
			if err != nil {
				return err
			}
			req := &adminv1.PutFederationRequest{
				TrustDomain: i.TrustDomain, Url: i.URL, Profile: i.Profile, EndpointId: i.EndpointID,
				Bundle: api.BundleToWire(i.Bundle),
			}
			return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
				var token string
				if !quiet { // a trust domain without an endpoint must fail before anything changes
					if token, _, err = ownInvite(ctx, c, profile); err != nil {
						return fmt.Errorf("cannot create an invite for the other trust domain (use --no-token to "+
							"skip it): %w", api.FromStatus(err))
					}
				}
				put := c.CreateFederation
				if replace {
					if _, err := c.GetFederation(ctx, &adminv1.NameRequest{Name: i.TrustDomain}); err == nil {
						put = c.UpdateFederation
					}
				}
				res, err := put(ctx, req)
				if err != nil {
					return err
				}
				a.confirm("Accepted the invite. This cluster now trusts %s (bundle sequence %d)",
					res.TrustDomain, res.Sequence)
				if token == "" || isDryRun(cmd) {
					return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeFederation(res) })
				}
				a.confirm("%s. For mutual trust, send the new token to its admin, who runs: "+
					"`countersign federation accept --no-token TOKEN`", a.confirmation)
				return a.out.Print(cmd.OutOrStdout(),
					map[string]string{"token": token, "trust_domain": res.TrustDomain}, func() cli.Table {
						return cli.Table{Rows: [][]string{{token}}}
					})
			})
		},
	}
	cmd.Flags().BoolVar(&replace, "replace", false,
		"if the federation already exists, replace its settings and bundle with those of the invite")
	cmd.Flags().BoolVar(&quiet, "no-token", false, "do not print an invite to send back")
	profileFlag(cmd, &profile, "bundle endpoint profile in the invite to send back: https_spiffe or https_web")
	return a.declare(cli.BareValue(cmd), behaviour{dryRun: true})
}

func readInvite(stdin io.Reader, arg string) (*federation.Invite, error) {
	if arg == "-" {
		raw, err := io.ReadAll(io.LimitReader(stdin, 2*federation.MaxInvite+64)) // UTF-16 doubles it
		if err != nil {
			return nil, fmt.Errorf("reading the invite: %w", err)
		}
		if raw, err = textfile.Value(raw); err != nil {
			return nil, fmt.Errorf("%w: reading the invite: %w", identity.ErrInvalid, err)
		}
		arg = string(raw)
	}
	return federation.ParseInvite(strings.TrimSpace(arg))
}

// federationPut returns the create command or the update command.
func federationPut(a *admin, update bool) *cobra.Command {
	req := &adminv1.PutFederationRequest{}
	var bundleFile, invite string
	cmd := cli.ReadArgument(cli.AsTrustDomain, &cobra.Command{
		Use:   "create TRUST-DOMAIN",
		Short: "Federate with another trust domain by its bundle endpoint, without an invite",
		Args:  cobra.ExactArgs(1),
		Long: `Federate with another trust domain by giving the URL and profile of its bundle endpoint, instead of an invite.

Profile https_web authenticates the endpoint by Web PKI. Profile https_spiffe authenticates it by its SPIFFE ID
(--endpoint-id), and usually needs the partner's current bundle (--bundle-file). Get that bundle over a channel that both
sides trust.`,
		Example: `  countersign federation create partner.org --profile https_web --url https://spiffe.partner.org/bundle
  countersign federation create partner.org --profile https_spiffe --url https://spiffe.partner.org:8443 \
      --endpoint-id spiffe://partner.org/spire/server --bundle-file partner.json`,
	})
	done := "Created the federation with NAME"
	if update {
		done = "Updated the federation with NAME"
		cmd.Use, cmd.Short = "update TRUST-DOMAIN", "Change the named parameters of a federation"
		cmd.Long = `Change the named parameters of a federation. --bundle-file and --invite replace the stored bundle, even with one that
has a lower sequence number. Use them when the partner has recreated its trust domain.`
		cmd.Example = `  countersign federation update partner.org --url https://bundle.partner.org/bundle
  countersign federation update partner.org --bundle-file partner.json --dry-run`
		cmd.ValidArgsFunction = a.completeFederations
		cmd.Flags().StringVar(&invite, "invite", "",
			"take all settings and the bundle from this new invite token; - is standard input")
	}
	f := cmd.Flags()
	f.StringVar(&req.Url, "url", "", "HTTPS URL of the partner's bundle endpoint")
	profileFlag(cmd, &req.Profile, "how the bundle endpoint is authenticated: https_spiffe or https_web")
	f.StringVar(&req.EndpointId, "endpoint-id", "", "with https_spiffe: the SPIFFE ID of the bundle endpoint")
	f.StringVar(&bundleFile, "bundle-file", "",
		"the partner's current bundle, in SPIFFE format (JWKS); - is standard input")
	publishMLDSA := publishMLDSAFlag(cmd, "the partner's")
	cli.ReadFlags(f, cli.AsWholeID, "endpoint-id")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req.TrustDomain, req.PublishMlDsa = args[0], publishMLDSA()
		if bundleFile != "" {
			raw, err := input.Read(bundleFile)
			if err != nil {
				return err
			}
			td, err := spiffeid.TrustDomainFromString(args[0])
			if err != nil {
				return fmt.Errorf("%w: trust domain %q: %v", identity.ErrInvalid, args[0], err)
			}
			b, err := federation.Parse(td, raw)
			if err != nil {
				return fmt.Errorf("reading --bundle-file: %w", err)
			}
			req.Bundle = api.BundleToWire(b)
			if err := warnOfBundle(cmd, b); err != nil {
				return err
			}
		}
		return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
			put := c.CreateFederation
			if update {
				put = c.UpdateFederation
				if err := mergeFederation(ctx, cmd, c, req, invite); err != nil {
					return err
				}
			}
			res, err := put(ctx, req)
			if err != nil {
				return err
			}
			return a.printRecord(cmd, res, func() cli.Table { return describeFederation(res) })
		})
	}
	return a.declare(cmd, behaviour{dryRun: true, strict: true, brief: update, done: done})
}

// publishMLDSAFlag adds --publish-ml-dsa. The function that it returns gives nil unless the flag is set.
func publishMLDSAFlag(cmd *cobra.Command, whose string) func() *bool {
	value := cmd.Flags().Bool("publish-ml-dsa", false, "put "+whose+" ML-DSA keys into programs' JWKS and bundle "+
		"maps, which Vault and go-spiffe before 2.10 then reject")
	return func() *bool {
		if !cmd.Flags().Changed("publish-ml-dsa") {
			return nil
		}
		return value
	}
}

// mergeFederation fills the unset fields of an update from the stored relationship. It keeps the revision, so that the
// update fails after a concurrent change.
func mergeFederation(ctx context.Context, cmd *cobra.Command, c adminv1.FederationClient,
	req *adminv1.PutFederationRequest, invite string) error {
	old, err := c.GetFederation(ctx, &adminv1.NameRequest{Name: req.TrustDomain})
	if err != nil {
		return err
	}
	req.Revision = old.Revision
	if invite != "" {
		i, err := readInvite(cmd.InOrStdin(), invite)
		if err != nil {
			return err
		}
		if i.TrustDomain != req.TrustDomain {
			return fmt.Errorf("%w: the invite is from trust domain %q, but you are updating %q",
				identity.ErrInvalid, i.TrustDomain, req.TrustDomain)
		}
		req.Url, req.Profile, req.EndpointId, req.Bundle = i.URL, i.Profile, i.EndpointID, api.BundleToWire(i.Bundle)
		return nil
	}
	changed := cmd.Flags().Changed
	if !changed("url") {
		req.Url = old.Url
	}
	if !changed("profile") {
		req.Profile = old.Profile
	}
	if !changed("endpoint-id") && req.Profile == identity.ProfileSPIFFE {
		req.EndpointId = old.EndpointId
	}
	return nil
}

// federationDelete returns the delete command, which belongs to both the federation and the bundle group.
func federationDelete(a *admin, group string) *cobra.Command {
	return a.declare(&cobra.Command{
		Use:   "delete TRUST-DOMAIN",
		Short: "Stop trusting another trust domain, and remove its bundle from all agents immediately",
		Args:  cobra.ExactArgs(1),
		Example: fmt.Sprintf("  countersign %s delete partner.org --dry-run\n  countersign %[1]s delete partner.org",
			group),
		ValidArgsFunction: a.completeFederations,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
				res, err := c.DeleteFederation(ctx, &adminv1.DeleteFederationRequest{TrustDomain: args[0]})
				if err != nil {
					return err
				}
				affected := prose.Count(res.Entries, "entry federates", "entries federate") + " with it"
				if isDryRun(cmd) {
					return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
						return cli.Table{Rows: [][]string{
							{fmt.Sprintf("%s would no longer be trusted (%s)", args[0], affected)}, {nothingChanged},
						}}
					})
				}
				a.confirm("Deleted the federation with %s, which is no longer trusted (%s)", args[0], affected)
				return a.printIfJSON(cmd, res)
			})
		},
	}, behaviour{argument: cli.AsTrustDomain, dryRun: true})
}

func federationList(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the federated trust domains and their status", Args: cobra.NoArgs,
		Example: "  countersign federation list\n" +
			"  countersign federation list -o json | jq '.federations[] | select(.status.last_error)'",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
				res, err := c.ListFederations(ctx, &adminv1.Empty{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return federationTable(res.Federations...)
				})
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
}

func federationShow(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "show TRUST-DOMAIN", Short: "Show the settings and status of a federation", Args: cobra.ExactArgs(1),
		Example: "  countersign federation show partner.org -o yaml", ValidArgsFunction: a.completeFederations,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
				res, err := c.GetFederation(ctx, &adminv1.NameRequest{Name: args[0]})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeFederation(res) })
			})
		},
	}, behaviour{argument: cli.AsTrustDomain, shortNames: federationNames()})
}

func federationRefresh(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "refresh TRUST-DOMAIN", Short: "Fetch a partner's bundle now", Args: cobra.ExactArgs(1),
		Long:    "Fetch a partner's bundle now. If that fails, show the error and keep the last good bundle.",
		Example: "  countersign federation refresh partner.org", ValidArgsFunction: a.completeFederations,
		RunE: func(cmd *cobra.Command, args []string) error {
			a.timeout = a.timeoutOr(cmd, time.Minute) // the partner may be slow
			return a.callFederation(cmd, func(ctx context.Context, c adminv1.FederationClient) error {
				res, err := c.RefreshFederation(ctx, &adminv1.NameRequest{Name: args[0]})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return federationTable(res) })
			})
		},
	}, behaviour{argument: cli.AsTrustDomain, done: "Fetched the bundle of NAME"})
}

func (a *admin) completeFederations(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (out []string, err error) {
		res, err := adminv1.NewFederationClient(conn).ListFederations(ctx, &adminv1.Empty{})
		for _, f := range res.GetFederations() {
			out = append(out, f.TrustDomain+"\t"+f.Url)
		}
		return out, err
	})
}

func federationTable(all ...*adminv1.FederationRelationship) cli.Table {
	t := cli.Table{Header: []string{"TRUST DOMAIN", "PROFILE", "SEQUENCE", "X509", "JWT", "REFRESHED", "NEXT", "STATE"}}
	t.Advice = []string{"STATE"}
	for _, f := range all {
		sequence := "-"
		if f.TakenAt != nil {
			sequence = strconv.FormatUint(f.Sequence, 10)
		}
		t.Rows = append(t.Rows, []string{
			f.TrustDomain, f.Profile, sequence, strconv.Itoa(int(f.X509Authorities)),
			strconv.Itoa(int(f.JwtAuthorities)),
			ago(f.Status.GetLastSuccess()), in(f.Status.GetNextRefresh()), words.FederationState(f),
		})
	}
	return t
}

func ago(t *timestamppb.Timestamp) string {
	if t == nil {
		return "-"
	}
	return prose.Ago(t.AsTime(), time.Now())
}

func in(t *timestamppb.Timestamp) string {
	if t == nil {
		return "-"
	}
	return "in " + prose.Duration(max(0, time.Until(t.AsTime())))
}

func describeFederation(f *adminv1.FederationRelationship) cli.Table {
	var bundle [][]string
	if f.TakenAt == nil {
		bundle = cli.Row("bundle", "none yet")
	} else {
		how := "fetched"
		if f.Pinned {
			how = "pinned"
		}
		bundle = [][]string{
			{"bundle", fmt.Sprintf("sequence %d, %s %s", f.Sequence, how, timeCell(f.TakenAt))},
			{"authorities", fmt.Sprintf("%d X.509, %d JWT", f.X509Authorities, f.JwtAuthorities)},
		}
	}

	var status [][]string
	if f.Status != nil || f.StatusUnknownBecause != "" {
		status = [][]string{
			{"last attempt", ago(f.Status.GetLastAttempt())}, {"refreshed", ago(f.Status.GetLastSuccess())},
			{"next", in(f.Status.GetNextRefresh())}, {"state", words.FederationState(f)},
		}
	}
	if f.Status.GetLastError() != "" { // the state then has the error instead
		status = append(status, cli.Row("warning", f.Status.Warning)...)
	}

	t := cli.Describe(f.TrustDomain, f, cli.Words{
		"bundle": bundle, "sequence": nil, "taken_at": nil, "pinned": nil, "x509_authorities": nil,
		"jwt_authorities": nil,
		"status":          status, "status_unknown_because": nil,
	})
	t.Advice = []string{"state", "warning"}
	return t
}
