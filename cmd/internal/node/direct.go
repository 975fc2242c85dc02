package node

import (
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/cmd/internal/cli"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/cmd/internal/run/platform"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
)

// tokenFlags say where a workload without an agent has its token.
type tokenFlags struct {
	path, platform, audience string
	source                   *platform.Source // made at the first use
}

// flags adds the flags. when begins the help of each.
func (t *tokenFlags) flags(cmd *cobra.Command, f *pflag.FlagSet, when string) {
	f.StringVar(&t.path, "token-path", config.DefaultTokenPath,
		when+"file with the pod's service account token, or with a token of an identity provider")
	f.StringVar(&t.platform, "platform", "",
		when+"instead of --token-path, get the token from "+strings.Join(platform.Names(), ", "))
	f.StringVar(&t.audience, "token-audience", "countersign", "with --platform: the audience to ask the platform for")
	cli.ReadFlags(f, cli.AsWord, "platform")
	_ = cmd.RegisterFlagCompletionFunc("platform",
		cobra.FixedCompletions(platform.Names(), cobra.ShellCompDirectiveNoFileComp))
}

// reader returns a function that gives the current token. Its caller may wipe the result.
func (t *tokenFlags) reader(ctx context.Context) (_ func() ([]byte, error), err error) {
	if t.platform == "" {
		return func() ([]byte, error) {
			token, err := input.ReadToken(t.path)
			if err != nil {
				return nil, fmt.Errorf("%w: --token-path: %v", identity.ErrInvalid, err)
			}
			return token, nil
		}, nil
	}
	if t.path != config.DefaultTokenPath {
		return nil, fmt.Errorf("%w: give --platform or --token-path, not both", identity.ErrInvalid)
	}
	if t.source == nil {
		if t.source, err = platform.New(t.platform, t.audience, os.Getenv); err != nil {
			return nil, err
		}
	}
	return func() ([]byte, error) { return t.source.Token(ctx) }, nil
}

// direct asks a member without an agent: for pods where no agent can run, and for CI jobs and cloud workloads.
type direct struct {
	on      bool
	servers []string
	pin     string
	bundle  string
	token   tokenFlags
}

// flags adds the flags to f, which is cmd's own set or the one that its subcommands inherit.
func (d *direct) flags(cmd *cobra.Command, f *pflag.FlagSet) {
	f.BoolVar(&d.on, "direct", false, "call a member directly, without an agent, using this workload's own token")
	f.StringSliceVar(&d.servers, "server", nil, "with --direct: host:port of a member of the CA cluster (repeatable)")
	f.StringVar(&d.pin, "ca-pin", "", "with --direct: sha256:HEX of the CA's public key (countersign bundle show)")
	f.StringVar(&d.bundle, "bundle-file", "", "with --direct, instead of --ca-pin: "+
		"file with the trust domain's X.509 authorities (PEM) or its bundle (SPIFFE JSON)")
	cli.ReadFlags(f, cli.AsAddress, "server")
	cli.ReadFlags(f, cli.AsWord, "ca-pin")
	cmd.MarkFlagsMutuallyExclusive("ca-pin", "bundle-file")
	d.token.flags(cmd, f, "with --direct: ")
}

// wanted reports whether to ask a member. It refuses --platform alone, which would use an agent's identity instead.
func (d *direct) wanted() (bool, error) {
	if !d.on && d.token.platform != "" {
		return false, fmt.Errorf("%w: --platform needs --direct", identity.ErrInvalid)
	}
	return d.on, nil
}

func (d *direct) config(ctx context.Context) (c agent.DirectConfig, err error) {
	read, err := d.token.reader(ctx)
	if err != nil {
		return c, err
	}
	c = agent.DirectConfig{Servers: d.servers, Pin: d.pin}
	if d.bundle != "" {
		c.Roots = func() ([][]byte, error) { return input.ReadBundle(d.bundle) }
		c.Revoked = func() ([][]byte, error) { return distrust.ReadBeside(d.bundle) }
	}
	c.Token, err = read()
	return c, err
}

// endpoint returns the Workload API to use, which is the given one without --direct. With it, that is a sidecar in this
// process. The first request is made here, because it names the trust domain, and a sidecar would retry a refusal.
func (d *direct) endpoint(ctx context.Context, given string, timeout time.Duration,
	log *slog.Logger) (address string, stop func(), err error) {
	if on, err := d.wanted(); !on {
		return given, func() {}, err
	}
	if given != "" {
		return "", nil, fmt.Errorf("%w: give --direct or --endpoint, not both", identity.ErrInvalid)
	}
	first, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	x, err := d.x509(first)
	if err != nil {
		return "", nil, err
	}
	read, err := d.token.reader(context.WithoutCancel(ctx))
	if err != nil {
		return "", nil, err
	}
	return runagent.StartSidecar(ctx, runagent.Sidecar{
		Servers: d.servers, TrustDomain: x.SVIDs[0].ID.TrustDomain().Name(), CAPin: d.pin, BundleFile: d.bundle,
		Token: read, Log: log,
	})
}

func (d *direct) x509(ctx context.Context) (*workloadapi.X509Context, error) {
	conf, err := d.config(ctx)
	if err != nil {
		return nil, err
	}
	defer clear(conf.Token)
	u, err := agent.Direct(ctx, conf)
	if err != nil {
		return nil, err
	}
	out := &workloadapi.X509Context{Bundles: x509bundle.NewSet()}
	for _, s := range u.SVIDs {
		var chain []byte
		for _, der := range s.Chain {
			chain = append(chain, der...)
		}
		svid, err := x509svid.ParseRaw(chain, s.Key)
		if err != nil {
			return nil, fmt.Errorf("reading the SVID: %w", err)
		}
		svid.Hint = s.Hint
		out.SVIDs = append(out.SVIDs, svid)
	}
	for td, b := range u.Bundles {
		xb := x509bundle.New(td)
		for _, der := range b.X509 {
			cert, err := x509.ParseCertificate(der)
			if err != nil {
				return nil, fmt.Errorf("reading the bundle of %s: %w", td, err)
			}
			xb.AddX509Authority(cert)
		}
		out.Bundles.Add(xb)
	}
	return out, nil
}

func (d *direct) jwt(ctx context.Context, audience []string, id spiffeid.ID) ([]jwtRow, error) {
	conf, err := d.config(ctx)
	if err != nil {
		return nil, err
	}
	defer clear(conf.Token)
	svids, err := agent.DirectJWT(ctx, conf, audience, id)
	if err != nil {
		return nil, err
	}
	rows := make([]jwtRow, len(svids))
	for i, s := range svids {
		rows[i] = jwtRow{SPIFFEID: s.ID.String(), Hint: s.Hint, ExpiresAt: s.ExpiresAt.UTC(), Token: s.Token}
	}
	return rows, nil
}
