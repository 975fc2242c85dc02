package node

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

func fetchCommand(w *workload) *cobra.Command {
	cmd := &cobra.Command{Use: "fetch", Short: "Fetch SVIDs or bundles as the calling workload"}
	w.flags(cmd)
	cmd.AddCommand(fetchX509(w), fetchJWT(w), fetchBundles(w))
	return cmd
}

// x509Row is the output for one X.509-SVID. It never includes the key.
type x509Row struct {
	SPIFFEID string    `json:"spiffe_id"`
	Hint     string    `json:"hint,omitempty"`
	Serial   string    `json:"serial"`
	NotAfter time.Time `json:"not_after"`
	DNSNames []string  `json:"dns_names,omitempty"`
}

func x509Rows(svids []*x509svid.SVID) []x509Row {
	rows := make([]x509Row, len(svids))
	for i, s := range svids {
		leaf := s.Certificates[0]
		rows[i] = x509Row{
			SPIFFEID: s.ID.String(), Hint: s.Hint, Serial: fmt.Sprintf("%032x", leaf.SerialNumber),
			NotAfter: leaf.NotAfter.UTC(), DNSNames: leaf.DNSNames,
		}
	}
	return rows
}

func x509Table(rows []x509Row) cli.Table {
	t := cli.Table{Header: []string{"SPIFFE ID", "SERIAL", "NOT AFTER", "HINT"}, Wide: 1}
	for _, r := range rows {
		t.Rows = append(t.Rows, []string{r.SPIFFEID, r.Serial, r.NotAfter.Format(time.RFC3339), r.Hint})
		if r.Hint != "" {
			t.Wide = 0
		}
	}
	return t
}

func fetchX509(w *workload) *cobra.Command {
	var dir, id string
	var d direct
	cmd := &cobra.Command{
		Use: "x509", Short: "Fetch the caller's X.509-SVIDs", Args: cobra.NoArgs,
		Example: `  countersign-agent fetch x509
  countersign-agent fetch x509 --write /run/web           # svid.pem, key.pem (0600), bundle.pem
  countersign-agent fetch x509 --direct --server ca:8443 --ca-pin sha256:... --token-path /var/run/secrets/countersign.io/token
  countersign-agent fetch x509 --direct --server ca:8443 --ca-pin sha256:... --platform github`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			wanted, err := parseID(id)
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), w.timeout)
			defer cancel()
			show := func(all *workloadapi.X509Context) error {
				x, err := onlyID(all, wanted)
				if err != nil {
					return err
				}
				if dir != "" {
					if err := writeX509(dir, x); err != nil {
						return err
					}
					cli.Linef(cmd.ErrOrStderr(), "Wrote the SVID, key and bundle of %s to %s", x.DefaultSVID().ID, dir)
				}
				rows := x509Rows(x.SVIDs)
				return w.out.Print(cmd.OutOrStdout(), rows, func() cli.Table { return x509Table(rows) })
			}
			if on, err := d.wanted(); err != nil {
				return err
			} else if on {
				x, err := d.x509(ctx)
				if err != nil {
					return err
				}
				return show(x)
			}
			return w.connect(ctx, func(c *workloadapi.Client) error {
				x, err := c.FetchX509Context(ctx)
				if err != nil {
					return err
				}
				return show(x)
			})
		},
	}
	cmd.Flags().StringVar(&dir, "write", "",
		"write svid.pem, key.pem and bundle.pem of the default identity, or that of --id, into this directory")
	w.idFlag(cmd, &id)
	d.flags(cmd, cmd.Flags())
	return cmd
}

// idFlag adds the flag that selects one of the caller's identities.
func (w *workload) idFlag(cmd *cobra.Command, id *string) {
	cmd.Flags().StringVar(id, "id", "", "only this SPIFFE ID (default all)")
	cli.ReadFlags(cmd.Flags(), cli.AsID, "id")
	_ = cmd.RegisterFlagCompletionFunc("id", w.completeIDs)
}

// parseID returns the zero ID if --id was not given.
func parseID(text string) (spiffeid.ID, error) {
	if text == "" {
		return spiffeid.ID{}, nil
	}
	id, err := spiffeid.FromString(text)
	if err != nil {
		return id, fmt.Errorf("%w: --id: %v", identity.ErrInvalid, err)
	}
	return id, nil
}

// onlyID returns an answer without the SVIDs of other IDs. The zero ID keeps all.
func onlyID(x *workloadapi.X509Context, id spiffeid.ID) (*workloadapi.X509Context, error) {
	if id.IsZero() {
		return x, nil
	}

	only := &workloadapi.X509Context{Bundles: x.Bundles}
	var others []string
	for _, s := range x.SVIDs {
		if s.ID == id {
			only.SVIDs = append(only.SVIDs, s)
		} else {
			others = append(others, s.ID.String())
		}
	}
	if len(only.SVIDs) == 0 {
		return nil, fmt.Errorf("%w: this process does not have the identity %s. It has %s",
			identity.ErrDenied, id, strings.Join(others, ", "))
	}
	return only, nil
}

func fetchJWT(w *workload) *cobra.Command {
	var audience []string
	var id string
	var d direct
	cmd := &cobra.Command{
		Use: "jwt --audience NAME", Short: "Fetch the caller's JWT-SVIDs", Args: cobra.NoArgs,
		Example: `  countersign-agent fetch jwt --audience reports
  countersign-agent fetch jwt --audience reports -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(audience) == 0 {
				return fmt.Errorf("%w: --audience is required. Set it to the name of the service that will receive "+
					"the token", identity.ErrInvalid)
			}
			rows, err := w.jwts(cmd.Context(), &d, audience, id)
			if err != nil {
				return err
			}
			return w.out.Print(cmd.OutOrStdout(), rows, func() cli.Table {
				t := cli.Table{Header: []string{"SPIFFE ID", "EXPIRES", "TOKEN"}}
				for _, r := range rows {
					t.Rows = append(t.Rows, []string{r.SPIFFEID, r.ExpiresAt.Format(time.RFC3339), r.Token})
				}
				return t
			})
		},
	}
	cmd.Flags().StringSliceVar(&audience, "audience", nil, "the token's audience (repeatable)")
	w.idFlag(cmd, &id)
	d.flags(cmd, cmd.Flags())
	return cmd
}

// jwts fetches JWT-SVIDs from the agent or, with --direct, from a member. An empty id asks for all identities.
func (w *workload) jwts(ctx context.Context, d *direct, audience []string, id string) (rows []jwtRow, err error) {
	params := jwtsvid.Params{Audience: audience[0], ExtraAudiences: audience[1:]}
	if params.Subject, err = parseID(id); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, w.timeout)
	defer cancel()
	if on, err := d.wanted(); err != nil {
		return nil, err
	} else if on {
		return d.jwt(ctx, audience, params.Subject)
	}
	err = w.connect(ctx, func(c *workloadapi.Client) error {
		svids, err := c.FetchJWTSVIDs(ctx, params)
		for _, s := range svids {
			rows = append(rows, jwtRow{
				SPIFFEID: s.ID.String(), Hint: s.Hint, ExpiresAt: s.Expiry.UTC(), Token: s.Marshal(),
			})
		}
		return err
	})
	return rows, err
}

// jwtRow is the output for one JWT-SVID. It includes the token, which the caller asked for.
type jwtRow struct {
	SPIFFEID  string    `json:"spiffe_id"`
	Hint      string    `json:"hint,omitempty"`
	ExpiresAt time.Time `json:"expires_at"`
	Token     string    `json:"token"`
}

func fetchBundles(w *workload) *cobra.Command {
	return &cobra.Command{
		Use: "bundles", Short: "Fetch the bundles that the caller trusts", Args: cobra.NoArgs,
		Example: "  countersign-agent fetch bundles -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), w.timeout)
			defer cancel()
			return w.connect(ctx, func(c *workloadapi.Client) error {
				xs, err := c.FetchX509Bundles(ctx)
				if err != nil {
					return err
				}
				js, err := c.FetchJWTBundles(ctx)
				if err != nil {
					return err
				}
				type row struct {
					TrustDomain string   `json:"trust_domain"`
					X509        [][]byte `json:"x509_authorities"`
					JWT         []string `json:"jwt_authorities"`
				}
				var rows []row
				for _, b := range xs.Bundles() {
					r := row{TrustDomain: b.TrustDomain().Name()}
					for _, cert := range b.X509Authorities() {
						r.X509 = append(r.X509, cert.Raw)
					}
					if jb, ok := js.Get(b.TrustDomain()); ok {
						r.JWT = slices.Collect(maps.Keys(jb.JWTAuthorities()))
					}
					rows = append(rows, r)
				}
				return w.out.Print(cmd.OutOrStdout(), rows, func() cli.Table {
					t := cli.Table{Header: []string{"TRUST DOMAIN", "X509 AUTHORITIES", "JWT AUTHORITIES"}}
					for _, r := range rows {
						t.Rows = append(t.Rows, []string{
							r.TrustDomain, strconv.Itoa(len(r.X509)), strconv.Itoa(len(r.JWT)),
						})
					}
					return t
				})
			})
		},
	}
}

// writeX509 writes the first identity as PEM files, each atomically. Only the owner can read the key.
func writeX509(dir string, x *workloadapi.X509Context) error {
	files, err := publishedX509(x)
	if err != nil {
		return err
	}
	defer clear(files[0].Data) // the key
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("creating the directory: %w", err)
	}
	for _, f := range files {
		if err := durable.WriteFile(filepath.Join(dir, f.Name), f.Data, f.Mode); err != nil {
			return err
		}
	}
	return nil
}
