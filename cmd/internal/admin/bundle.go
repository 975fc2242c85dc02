package admin

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/bundledoc"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/text/shellword"
)

func bundleCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "bundle", Short: "Manage trust bundles, and rotate the X.509 and JWT authorities",
		Long: `Show this trust domain's bundle (show), manage the bundles of federated trust domains (list, show, set, delete, count),
and replace its authorities (rotate, or step by step).
docs/operate/rotation.md and docs/access/federation.md are the guides.`,
	}
	a.flags(cmd)
	cmd.AddCommand(bundleShow(a), bundleList(a), bundleCount(a), bundleSet(a), federationDelete(a, "bundle"))
	cmd.AddCommand(trustCommands(a)...)
	return cmd
}

// bundleOf gets a trust domain's bundle. For an empty name it returns the cluster's own bundle and the CA pin.
func bundleOf(ctx context.Context, conn *grpc.ClientConn, name string) (b *workloadv1.Bundle, pin string, err error) {
	own, err := adminv1.NewAdminClient(conn).GetBundle(ctx, &adminv1.Empty{})
	if err != nil || name == "" || name == own.Bundle.GetTrustDomain() {
		return own.GetBundle(), own.GetCaPin(), err
	}
	f, err := adminv1.NewFederationClient(conn).GetFederation(ctx, &adminv1.NameRequest{Name: name})
	if err == nil && f.Bundle == nil {
		err = fmt.Errorf("%w: no bundle has been fetched from %s yet. To see why, run: `countersign federation show "+
			"%s`", identity.ErrNotFound, name, shellword.Quote(name))
	}
	return f.GetBundle(), "", err
}

func bundleShow(a *admin) *cobra.Command {
	var format string
	var withSPIRE bool
	cmd := a.declare(&cobra.Command{
		Use:   "show [TRUST-DOMAIN]",
		Short: "Show the trust bundle and the CA pin that agents need, or a federated bundle",
		Args:  cobra.MaximumNArgs(1),
		Example: `  countersign bundle show
  countersign bundle show --format pem > bundle.pem
  countersign bundle show --format spiffe > bundle.json
  countersign bundle show partner.org --format jwks`,
		ValidArgsFunction: a.completeFederations,
		RunE: func(cmd *cobra.Command, args []string) error {
			write, ok := bundleFormats()[format]
			if format != "" && !ok {
				return fmt.Errorf("%w: unknown --format %q. Use pem, jwks or spiffe", identity.ErrInvalid, format)
			}
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				b, pin, err := bundleOf(ctx, conn, append(args, "")[0])
				if err != nil {
					return err
				}
				if withSPIRE {
					b.X509Authorities = append(b.X509Authorities, b.SpireX509Authorities...)
					b.JwtAuthorities = append(b.JwtAuthorities, b.SpireJwtAuthorities...)
					b.SpireX509Authorities, b.SpireJwtAuthorities = nil, nil
				}
				if write == nil {
					return a.out.Print(cmd.OutOrStdout(), &adminv1.BundleResponse{Bundle: b, CaPin: pin},
						func() cli.Table { return bundleTable(b, pin) })
				}
				return write(cmd.OutOrStdout(), b)
			})
		},
	}, behaviour{argument: cli.AsTrustDomain, shortNames: federationNames()})
	cmd.Flags().StringVar(&format, "format", "", "print the bundle as pem (X.509 authorities only), jwks (JWT keys "+
		"only) or spiffe (SPIFFE bundle format)")
	cmd.Flags().BoolVar(&withSPIRE, "with-spire", false,
		"include SPIRE's keys during a migration (for workloads and federated trust domains, never for an agent's "+
			"bundle_file)")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "format")
	_ = cmd.RegisterFlagCompletionFunc("format",
		cobra.FixedCompletions([]string{"pem", "jwks", "spiffe"}, cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func bundleFormats() map[string]func(io.Writer, *workloadv1.Bundle) error {
	return map[string]func(io.Writer, *workloadv1.Bundle) error{
		"pem": func(w io.Writer, b *workloadv1.Bundle) error {
			for _, der := range b.X509Authorities {
				if err := pem.Encode(w, &pem.Block{Type: "CERTIFICATE", Bytes: der}); err != nil {
					return fmt.Errorf("writing the bundle: %w", err)
				}
			}
			return nil
		},
		"jwks":   writeJWKS,
		"spiffe": writeSPIFFE,
	}
}

// writeJWKS writes the JWT keys with "use" set to "sig", because common libraries refuse SPIFFE's value.
func writeJWKS(w io.Writer, b *workloadv1.Bundle) error {
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{}}
	for _, k := range b.JwtAuthorities {
		if slices.Contains(b.HeldBack, identity.KeyDigest(k.PublicKey)) {
			continue
		}
		pub, err := x509.ParsePKIXPublicKey(k.PublicKey)
		if err != nil {
			return fmt.Errorf("parsing JWT key %s: %w", k.Kid, err)
		}
		set.Keys = append(set.Keys, jose.JSONWebKey{Key: pub, KeyID: k.Kid, Use: "sig"})
	}
	data, err := json.MarshalIndent(set, "", "  ")
	if err != nil {
		return fmt.Errorf("encoding the JWKS: %w", err)
	}
	_, err = fmt.Fprintln(w, cli.HarmlessJSON(data))
	return err
}

func writeSPIFFE(w io.Writer, b *workloadv1.Bundle) error {
	parsed, err := api.BundleFromWire(b)
	if err != nil {
		return err
	}
	doc, err := bundledoc.Marshal(parsed)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(w, cli.HarmlessJSON(doc))
	return err
}

func bundleTable(b *workloadv1.Bundle, pin string) cli.Table {
	t := cli.Table{Rows: [][]string{
		{"trust domain", b.TrustDomain}, {"sequence", strconv.FormatUint(b.Sequence, 10)},
		{"refresh hint", (time.Duration(b.RefreshHintSeconds) * time.Second).String()},
	}}
	t.Names = []string{b.TrustDomain}
	if pin != "" {
		t.Rows = append(t.Rows, []string{"ca pin", pin})
	}
	for _, der := range b.X509Authorities {
		if cert, err := x509.ParseCertificate(der); err == nil {
			t.Rows = append(t.Rows, []string{
				"x509 authority",
				fmt.Sprintf("%x until %s", cert.SubjectKeyId, cert.NotAfter.UTC().Format(time.RFC3339)),
			})
		}
	}
	for _, k := range b.JwtAuthorities {
		t.Rows = append(t.Rows, []string{"jwt authority", k.Kid})
	}
	if roots, keys := len(b.SpireX509Authorities), len(b.SpireJwtAuthorities); roots+keys > 0 {
		t.Rows = append(t.Rows, []string{"from SPIRE", fmt.Sprintf("%d X.509, %d JWT, for workloads", roots, keys)})
	}
	return t
}

// federations lists the relationships with other trust domains.
func (a *admin) federations(cmd *cobra.Command) (*workloadv1.Bundle, []*adminv1.FederationRelationship, error) {
	var own *workloadv1.Bundle
	var others []*adminv1.FederationRelationship
	err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		if own, _, err = bundleOf(ctx, conn, ""); err != nil {
			return err
		}
		res, err := adminv1.NewFederationClient(conn).ListFederations(ctx, &adminv1.Empty{})
		others = res.GetFederations()
		return err
	})
	return own, others, err
}

// bundleRow is one line of bundle list.
type bundleRow struct {
	TrustDomain string    `json:"trust_domain"`
	Own         bool      `json:"own"`
	Sequence    uint64    `json:"sequence"`
	X509        int       `json:"x509_authorities"`
	JWT         int       `json:"jwt_authorities"`
	TakenAt     time.Time `json:"taken_at,omitzero"` // when a federated bundle last changed
	Pinned      bool      `json:"pinned,omitempty"`
}

func bundleList(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use:     "list",
		Short:   "List the bundles of this trust domain and of federated trust domains",
		Args:    cobra.NoArgs,
		Example: "  countersign bundle list\n  countersign bundle list -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			own, others, err := a.federations(cmd)
			if err != nil {
				return err
			}
			rows := []bundleRow{{
				TrustDomain: own.TrustDomain, Own: true, Sequence: own.Sequence, X509: len(own.X509Authorities),
				JWT: len(own.JwtAuthorities),
			}}
			for _, f := range others {
				rows = append(rows, bundleRow{
					TrustDomain: f.TrustDomain, Sequence: f.Sequence, X509: int(f.X509Authorities),
					JWT: int(f.JwtAuthorities), TakenAt: api.TimeFromWire(f.TakenAt), Pinned: f.Pinned,
				})
			}
			return a.out.Print(cmd.OutOrStdout(), rows, func() cli.Table {
				t := cli.Table{Header: []string{"TRUST DOMAIN", "SEQUENCE", "X509", "JWT", "SINCE", "FROM"}}
				for i, r := range rows {
					from, since := "own", "-"
					switch {
					case r.Own:
					case r.TakenAt.IsZero():
						from = "none yet"
					case r.Pinned:
						from, since = "pinned", timeCell(others[i-1].TakenAt)
					default:
						from, since = "fetched", timeCell(others[i-1].TakenAt)
					}
					t.Rows = append(t.Rows, []string{
						r.TrustDomain, strconv.FormatUint(r.Sequence, 10), strconv.Itoa(r.X509),
						strconv.Itoa(r.JWT), since, from,
					})
				}
				return t
			})
		},
	}, behaviour{filters: &filters{}})
}

func bundleCount(a *admin) *cobra.Command {
	return cli.BareValue(&cobra.Command{
		Use: "count", Short: "Count the bundles, including this trust domain's", Args: cobra.NoArgs,
		Example: "  countersign bundle count",
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, others, err := a.federations(cmd)
			if err != nil {
				return err
			}
			n := 1
			for _, f := range others {
				if f.TakenAt != nil {
					n++
				}
			}
			return a.out.Print(cmd.OutOrStdout(), map[string]int{"bundles": n}, func() cli.Table {
				return cli.Table{Rows: [][]string{{strconv.Itoa(n)}}}
			})
		},
	})
}

func bundleSet(a *admin) *cobra.Command {
	var file, format string
	cmd := a.declare(&cobra.Command{
		Use:   "set TRUST-DOMAIN --file FILE",
		Short: "Replace the stored bundle of a federated trust domain",
		Args:  cobra.ExactArgs(1),
		Long: `Replace the stored bundle of a federated trust domain, even with one that has a lower sequence number. Use this if its
bundle endpoint is unreachable, or if the trust domain was recreated. A newer bundle from the endpoint replaces this one.

The federation must already exist (countersign federation create TRUST-DOMAIN). With --format pem, only the X.509 authorities are
replaced, and the stored JWT keys are kept.`,
		Example: `  countersign bundle set partner.org --file partner.json
  countersign bundle set partner.org --file roots.pem --format pem --dry-run`,
		ValidArgsFunction: a.completeFederations,
		RunE: func(cmd *cobra.Command, args []string) error {
			td, err := spiffeid.TrustDomainFromString(args[0])
			if err != nil {
				return fmt.Errorf("%w: trust domain %q: %v", identity.ErrInvalid, args[0], err)
			}
			if file == "" {
				return fmt.Errorf("%w: --file is required. Give the file with the new bundle, or - for standard input",
					identity.ErrInvalid)
			}
			raw, err := input.Read(file)
			if err != nil {
				return err
			}
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				c := adminv1.NewFederationClient(conn)
				old, err := c.GetFederation(ctx, &adminv1.NameRequest{Name: td.Name()})
				if err != nil {
					return err
				}
				parsed, err := readBundle(td, raw, format, old.Bundle)
				if err != nil {
					return fmt.Errorf("reading --file %s: %w", file, err)
				}
				if err := warnOfBundle(cmd, parsed); err != nil {
					return err
				}
				b := api.BundleToWire(parsed)
				res, err := c.UpdateFederation(ctx, &adminv1.PutFederationRequest{
					TrustDomain: td.Name(), Url: old.Url, Profile: old.Profile, EndpointId: old.EndpointId,
					Revision: old.Revision, Bundle: b,
				})
				if err != nil {
					return err
				}
				a.markDryRun(cmd)
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return bundleTable(b, "") })
			})
		},
	}, behaviour{argument: cli.AsTrustDomain, dryRun: true, strict: true})
	cmd.Flags().StringVar(&file, "file", "", "the file with the new bundle; - is standard input")
	cmd.Flags().StringVar(&format, "format", "spiffe", "the file's format: spiffe or pem")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "format")
	return cmd
}

// warnOfBundle names each key of a bundle that is ignored, and each authority that is not valid now. Only --strict
// refuses it, because a partner's bundle may hold its previous or its next root.
func warnOfBundle(cmd *cobra.Command, b *identity.Bundle) error {
	var warnings []string
	for _, ignored := range b.Ignored {
		warnings = append(warnings, "in the bundle, "+ignored)
	}
	for i, der := range b.X509 {
		if c, err := x509.ParseCertificate(der); err == nil {
			if err := certfile.CheckDates(c, time.Now()); err != nil {
				warnings = append(warnings, fmt.Sprintf("X.509 authority %d in the bundle is not valid now, so it "+
					"cannot verify any SVID: %v", i+1, err))
			}
		}
	}
	return warnFirst(cmd, warnings...)
}

// readBundle reads a bundle for another trust domain.
func readBundle(td spiffeid.TrustDomain, raw []byte, format string,
	old *workloadv1.Bundle) (*identity.Bundle, error) {
	switch format {
	case "spiffe":
		return federation.Parse(td, raw)
	case "pem":
	default:
		return nil, fmt.Errorf("%w: unknown --format %q. Use spiffe or pem", identity.ErrInvalid, format)
	}
	out := &workloadv1.Bundle{
		TrustDomain: td.Name(), Sequence: old.GetSequence(), RefreshHintSeconds: old.GetRefreshHintSeconds(),
		JwtAuthorities: old.GetJwtAuthorities(),
	}
	blocks, err := certfile.Blocks(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	for _, block := range blocks {
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("%w: the PEM block at line %d is a %q, but the file must contain only certificates",
				identity.ErrInvalid, block.Line, block.Type)
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%w: cannot parse certificate %d: %v",
				identity.ErrInvalid, len(out.X509Authorities)+1, err)
		}
		if !cert.IsCA {
			return nil, fmt.Errorf("%w: certificate %d is not a CA certificate",
				identity.ErrInvalid, len(out.X509Authorities)+1)
		}
		out.X509Authorities = append(out.X509Authorities, block.Bytes)
	}
	if len(out.X509Authorities) == 0 {
		return nil, fmt.Errorf("%w: the file contains no certificate", identity.ErrInvalid)
	}
	return api.BundleFromWire(out)
}
