package admin

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

func x509Command(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "x509", Short: "Issue X.509-SVIDs manually, without workload attestation"}
	a.flags(cmd)
	cmd.AddCommand(x509Mint(a))
	return cmd
}

// minted is the output for a minted SVID. PrivateKey is set only on request.
type minted struct {
	SPIFFEID    string    `json:"spiffe_id"`
	Serial      string    `json:"serial"`
	NotAfter    time.Time `json:"not_after"`
	DNSNames    []string  `json:"dns_names,omitempty"`
	CommonName  string    `json:"common_name,omitempty"`
	IPAddresses []string  `json:"ip_addresses,omitempty"`
	Files       []string  `json:"files,omitempty"`
	Certificate string    `json:"certificate,omitempty"` // PEM, where no files were written
	PrivateKey  string    `json:"private_key,omitempty"`
	Bundle      string    `json:"bundle,omitempty"`
}

func x509Mint(a *admin) *cobra.Command {
	req := &adminv1.MintX509Request{}
	var ttl time.Duration
	var dir, keyType string
	var printKey bool
	cmd := &cobra.Command{
		Use: "mint --id SPIFFE-ID", Short: "Generate a key on this machine, and issue an X.509-SVID for it",
		Args:        cobra.NoArgs,
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Generate a key on this machine, and issue an X.509-SVID for it. Use this where attestation is not possible, such as for
a first test or a machine without an agent. The private key never leaves this machine. It is written with mode 0600, and
printed only with --print-key.

A minted SVID is not renewed, and deleting an entry does not revoke it. To revoke it, use
"countersign revocation create" with its --serial or --id. Minting needs the role operator, or security for the ID of an
admin or a downstream cluster. The audit log records it as mint.x509.`,
		Example: `  countersign x509 mint --id spiffe://example.org/printer --write /etc/printer/svid --ttl 24h
  countersign x509 mint --id spiffe://example.org/web --dns web.example.org --print-key -o json
  countersign x509 mint --id spiffe://example.org/alice --write ~/.countersign/alice && countersign status --member ca-1:8443 --svid ~/.countersign/alice`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if req.SpiffeId == "" {
				return fmt.Errorf("%w: --id is required. Give the SPIFFE ID to issue the SVID for", identity.ErrInvalid)
			}
			if dir == "" && !printKey {
				return fmt.Errorf("%w: no destination for the private key. Use --write DIRECTORY to save it, or "+
					"--print-key to print it",
					identity.ErrInvalid)
			}
			if ttl != 0 {
				req.Ttl = durationpb.New(ttl)
			}
			key, err := mintKey(keyType)
			if err != nil {
				return err
			}
			if req.PublicKey, err = x509.MarshalPKIXPublicKey(key.Public()); err != nil {
				return fmt.Errorf("encoding the public key: %w", err)
			}
			var res *adminv1.MintX509Response
			if err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
				res, err = adminv1.NewMintClient(conn).MintX509(ctx, req)
				return err
			}); err != nil {
				return err
			}
			out, err := mintedOf(req, res, key, dir, printKey)
			if err != nil {
				return err
			}
			if endsWithIssuer(res.Chain) {
				warnOfShortLifetime(cmd, res.NotAfter)
			}
			if a.out.JSON() {
				return a.out.Print(cmd.OutOrStdout(), out, nil)
			}
			a.confirm("Issued an X.509-SVID for %s", req.SpiffeId)
			return out.print(cmd.OutOrStdout(), &a.out)
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.SpiffeId, "id", "", "the SPIFFE ID")
	f.StringSliceVar(&req.DnsNames, "dns", nil, "DNS name in the certificate (repeatable)")
	f.StringVar(&req.CommonName, "common-name", "", "common name in the certificate (default: none)")
	f.StringSliceVar(&req.IpAddresses, "ip", nil, "IP address in the certificate (repeatable)")
	f.DurationVar(&ttl, "ttl", 0, "lifetime, 5s to 24h (default the trust domain's)")
	f.StringVar(&keyType, "key-type", "ec-p256", "one of "+strings.Join(mintKeyTypes(), ", "))
	f.StringVar(&dir, "write", "", "write svid.pem, key.pem (0600) and bundle.pem into this directory")
	f.BoolVar(&printKey, "print-key", false, "print the private key too, to standard output")
	cli.ReadFlags(f, cli.AsID, "id")
	cli.ReadFlags(f, cli.AsWord, "dns", "key-type")
	_ = cmd.RegisterFlagCompletionFunc("key-type",
		cobra.FixedCompletions(mintKeyTypes(), cobra.ShellCompDirectiveNoFileComp))
	return cli.BareValue(cmd)
}

// endsWithIssuer reports whether a certificate's lifetime was cut to that of the member's issuer, which in turn ends
// with the authority. It compares the two certificates, because this machine's clock may differ from the member's.
func endsWithIssuer(chain [][]byte) bool {
	certs, err := x509.ParseCertificates(slices.Concat(chain...))
	if err != nil || len(certs) < 2 {
		return false
	}
	return certs[0].NotAfter.Equal(certs[1].NotAfter)
}

// lastsLessThan reports whether a JWT-SVID has a shorter lifetime than ttl, by its own claims.
func lastsLessThan(token string, ttl time.Duration) bool {
	parsed, err := jwt.ParseSigned(token, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil {
		return false
	}
	var claims jwt.Claims
	if err := parsed.UnsafeClaimsWithoutVerification(&claims); err != nil {
		return false
	}
	return claims.Expiry.Time().Sub(claims.IssuedAt.Time()) < ttl.Truncate(time.Second)
}

func warnOfShortLifetime(cmd *cobra.Command, end *timestamppb.Timestamp) {
	warn(cmd, "the SVID's lifetime was shortened to end at "+timeCell(end)+", because no SVID can outlast the "+
		"authority that signs it. The setting ca.ttl, or an upstream CA, decides how long an authority lasts. To see "+
		"the authorities, run: `countersign authority list`")
}

func mintKeyTypes() []string { return append(identity.WorkloadAlgorithms(), string(identity.RSA4096)) }

func mintKey(kind string) (crypto.Signer, error) {
	if !slices.Contains(mintKeyTypes(), kind) {
		return nil, fmt.Errorf("%w: --key-type %q must be one of %s",
			identity.ErrInvalid, kind, strings.Join(mintKeyTypes(), ", "))
	}
	return identity.Algorithm(kind).GenerateKey()
}

func mintedOf(req *adminv1.MintX509Request, res *adminv1.MintX509Response, key crypto.Signer, dir string,
	printKey bool) (*minted, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("encoding the private key: %w", err)
	}
	defer clear(der)
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	defer clear(keyPEM)
	certs := pemOf(res.Chain)
	bundle := pemOf(slices.Concat(res.Bundle.GetX509Authorities(), res.Bundle.GetSpireX509Authorities()))
	out := &minted{
		SPIFFEID: req.SpiffeId, Serial: res.Serial, NotAfter: res.NotAfter.AsTime().UTC(), DNSNames: req.DnsNames,
		CommonName: req.CommonName, IPAddresses: req.IpAddresses,
	}
	if dir != "" {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, fmt.Errorf("cannot create the --write directory: %w", err)
		}
		type file struct {
			name string
			data []byte
			mode os.FileMode
		}
		files := []file{{"key.pem", keyPEM, 0o600}, {"svid.pem", certs, 0o644}, {"bundle.pem", bundle, 0o644}}
		if revoked := res.Bundle.GetCompromisedKeys(); len(revoked) > 0 {
			files = append(files, file{distrust.FileName, distrust.Encode(revoked), 0o644})
		}
		for _, f := range files {
			path := filepath.Join(dir, f.name)
			if err := durable.WriteFile(path, f.data, f.mode); err != nil {
				return nil, err
			}
			out.Files = append(out.Files, path)
		}
	}
	if printKey {
		out.Certificate, out.PrivateKey, out.Bundle = string(certs), string(keyPEM), string(bundle)
	}
	return out, nil
}

func pemOf(ders [][]byte) []byte {
	var out []byte
	for _, der := range ders {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return out
}

// print writes the result. With --print-key the table format is plain PEM, which can be piped.
func (m *minted) print(w io.Writer, out *cli.Output) error {
	if m.PrivateKey != "" {
		_, err := io.WriteString(w, m.Certificate+m.PrivateKey)
		return err
	}
	return out.Print(w, m, func() cli.Table {
		return cli.Table{Labels: true, Rows: [][]string{
			{"SPIFFE ID", m.SPIFFEID}, {"serial", m.Serial}, {"expires", m.NotAfter.Format(time.RFC3339)},
			{"DNS names", orDash(strings.Join(m.DNSNames, " "))},
			{"files", strings.Join(m.Files, " ")},
		}}
	})
}

func jwtCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "jwt", Short: "Issue JWT-SVIDs manually, without workload attestation"}
	a.flags(cmd)
	req := &adminv1.MintJWTRequest{}
	var ttl time.Duration
	mint := &cobra.Command{
		Use: "mint --id SPIFFE-ID --audience NAME", Short: "Issue a JWT-SVID", Args: cobra.NoArgs,
		Long: `Issue a JWT-SVID, and print only the token. Anyone who has the token can use that identity with the audience until it
expires.

The command needs the role operator, or security for the ID of an admin or a downstream cluster. The audit log records it
as mint.jwt, without the token.`,
		Example: `  countersign jwt mint --id spiffe://example.org/ci --audience registry
  countersign jwt mint --id spiffe://example.org/ci --audience registry --ttl 10m -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if req.SpiffeId == "" || len(req.Audience) == 0 {
				return fmt.Errorf("%w: both --id (the token's SPIFFE ID) and --audience are required",
					identity.ErrInvalid)
			}
			if ttl != 0 {
				req.Ttl = durationpb.New(ttl)
			}
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewMintClient(conn).MintJWT(ctx, req)
				if err != nil {
					return err
				}
				if lastsLessThan(res.Token, ttl) {
					warnOfShortLifetime(cmd, res.ExpiresAt)
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return cli.Table{Rows: [][]string{{res.Token}}}
				})
			})
		},
	}
	f := mint.Flags()
	f.StringVar(&req.SpiffeId, "id", "", "the SPIFFE ID")
	f.StringSliceVar(&req.Audience, "audience", nil, "the token's audience (repeatable)")
	f.DurationVar(&ttl, "ttl", 0, "lifetime, 5s to 24h (default the trust domain's)")
	cli.ReadFlags(f, cli.AsID, "id")
	cmd.AddCommand(cli.BareValue(mint))
	return cmd
}
