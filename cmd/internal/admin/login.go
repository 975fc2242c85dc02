package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/browser"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/cmd/internal/admin/login"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

func loginCommand() *cobra.Command {
	var cfg login.Config
	var name, provider, bundleURL string
	var noOpen bool
	cmd := &cobra.Command{
		Use: "login [HOST[:PORT],...]", Short: "Log in to a cluster with your company's identity provider",
		Args: cobra.MaximumNArgs(1),
		Long: `Log in with the OpenID Connect provider that the cluster names, and select the cluster as your context. A key is made on this
machine and gets a short-lived SVID, whose role comes from your groups. docs/admin/login.md is the guide.

The first login verifies the cluster by --ca-pin, or else by the bundle at https://HOST/bundle, which needs a certificate that
this machine trusts. Later logins need no arguments.`,
		Example: `  countersign login ca.example.org
  countersign login ca-1.example.org:8443,ca-2.example.org:8443 --ca-pin sha256:... --context prod
  countersign login --device`,
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := loginContext(name, args)
			if err != nil {
				return err
			}
			c.Provider = cmp.Or(provider, c.Provider)
			if cfg.Pin != "" || bundleURL != "" { // a new first contact, perhaps with another cluster
				c.BundleURL, c.Chain, c.Provider = bundleURL, nil, provider
			} else if len(c.Roots) == 0 {
				c.BundleURL = defaultBundleURL(c.Members[0])
			}
			cleanUp := func() {}
			defer func() { cleanUp() }()
			cfg.Context, cfg.Warn = *c, func(text string) { warn(cmd, text) }
			cfg.Visit = func(link, code string) { cleanUp = visit(cmd, link, code, !noOpen) }
			c, res, err := login.Run(cmd.Context(), cfg)
			if err != nil {
				return err
			}
			defer clear(c.Key)
			if err := contexts.Save(c); err != nil {
				return err
			}
			if err := useContext(cmd, c.Name); err != nil {
				return err
			}
			cli.Linef(cmd.OutOrStdout(), "Logged in as %s with the role %s, until %s. Context %s is selected.",
				c.Person, cmp.Or(res.Role, res.GetBinding().GetRole()), c.Expires().UTC().Format(time.RFC3339), c.Name)
			return nil
		},
	}
	f := cmd.Flags()
	f.StringVar(&name, "context", "",
		"the context to create or renew (default the host's name, or the selected context)")
	f.StringVar(&cfg.Pin, "ca-pin", "", "the CA pin (the fingerprint of the root's public key), from \"countersign "+
		"bundle show\"")
	f.StringVar(&bundleURL, "bundle-url", "",
		"the cluster's bundle endpoint, verified by Web PKI (default https://HOST/bundle)")
	f.StringVar(&provider, "idp", "", "the identity provider, if people log in with several")
	f.BoolVar(&cfg.Device, "device", false, "log in with a code on another device, as over SSH")
	f.BoolVar(&cfg.Downstream, "downstream", false, "allow logging in to a downstream cluster (preview)")
	f.BoolVar(&noOpen, "no-open", false, "print the login link without opening a browser")
	f.DurationVar(&cfg.Timeout, "timeout", 15*time.Second, "how long a request to a member or the provider may take")
	cli.ReadFlags(f, cli.AsWord, "ca-pin")
	cmd.MarkFlagsMutuallyExclusive("ca-pin", "bundle-url")
	_ = cmd.RegisterFlagCompletionFunc("context", completeContexts)
	return cmd
}

// defaultBundleURL is the bundle endpoint on the HTTPS port of a member's host.
func defaultBundleURL(member string) string {
	return "https://" + member[:strings.LastIndexByte(member, ':')] + "/bundle"
}

// loginContext returns the context to renew, or a new one without roots.
func loginContext(name string, args []string) (*contexts.Context, error) {
	if len(args) == 0 {
		name, err := namedOrSelected(name)
		if err != nil {
			return nil, fmt.Errorf("%w. To log in for the first time, give a member's address: `countersign login "+
				"HOST`", err)
		}
		return contexts.Load(name)
	}
	members, err := loginMembers(args[0])
	if err != nil {
		return nil, err
	}
	if name == "" {
		names, err := contexts.Names()
		if err != nil {
			return nil, err
		}
		for _, n := range names {
			if c, err := contexts.Load(n); err == nil && slices.Equal(c.Members, members) {
				return c, nil
			}
		}
		name = strings.TrimSuffix(strings.ToLower(members[0]), ":"+config.DefaultPort)
		name = strings.TrimLeft(strings.NewReplacer(":", "-", "[", "", "]", "").Replace(name), "-")
	}
	c, err := contexts.Load(name)
	if errors.Is(err, identity.ErrNotFound) {
		c, err = &contexts.Context{Name: name}, nil
	}
	if err != nil {
		return nil, err
	}
	c.Members = members
	return c, nil
}

// loginMembers reads a list of addresses, in which the port is optional.
func loginMembers(list string) ([]string, error) {
	members := typed.List(list)
	for i, m := range members {
		if host := strings.Trim(m, "[]"); !strings.Contains(host, ":") || net.ParseIP(host) != nil {
			members[i] = net.JoinHostPort(host, config.DefaultPort)
		}
		err := typed.Address(members[i], config.DefaultPort)
		if err == nil && strings.ContainsAny(m, "/@?# ") {
			err = errors.New("expected HOST or HOST:PORT")
		}
		if err != nil {
			return nil, fmt.Errorf("%w: member %q: %v", identity.ErrInvalid, identity.RedactURL(m), err)
		}
	}
	if len(members) == 0 {
		return nil, fmt.Errorf("%w: the address of a member is required, such as ca.example.org", identity.ErrInvalid)
	}
	return members, nil
}

// visit prints a link, and opens it if it can. The result removes what opening it has left.
func visit(cmd *cobra.Command, link, code string, open bool) (cleanUp func()) {
	w := cmd.ErrOrStderr()
	if code != "" {
		cli.Linef(w, "Open this link on any device, and enter the code %s:", code)
	} else {
		cli.Linef(w, "To log in, open this link in a browser on this machine. If it has no browser, use --device.")
	}
	cli.Linef(w, "%s", link)
	if open && code == "" && browser.Available() {
		remove, err := browser.Open(link)
		if err == nil {
			return remove
		}
		cli.Linef(w, "Cannot open a browser (%v). Open the link yourself.", err)
	}
	return func() {}
}

// namedOrSelected returns the context of a command that concerns no local member.
func namedOrSelected(name string) (string, error) {
	if name = cmp.Or(name, os.Getenv(client.ContextVariable)); name != "" {
		return name, nil
	}
	name, err := contexts.Current()
	if err == nil && name == "" {
		err = fmt.Errorf("%w: no context is selected", identity.ErrInvalid)
	}
	return name, err
}

func logoutCommand() *cobra.Command {
	var name string
	cmd := &cobra.Command{
		Use: "logout", Short: "Log out, by deleting your session's key from this machine", Args: cobra.NoArgs,
		Long: `Delete the key of your session from this machine. The context stays selected, so commands fail until you log in again.
A copy of the key would keep its role until the session ends, or until its role binding is removed.`,
		Example: "  countersign logout\n  countersign logout --context prod",
		RunE: func(cmd *cobra.Command, _ []string) error {
			name, err := namedOrSelected(name)
			if err != nil {
				return err
			}
			c, err := contexts.Load(name)
			if err != nil {
				return err
			}
			clear(c.Key)
			c.Key = nil
			if err := contexts.Save(c); err != nil {
				return err
			}
			cli.Linef(cmd.OutOrStdout(), "Logged out of context %s.", name)
			return nil
		},
	}
	cmd.Flags().StringVar(&name, "context", "", "the context to log out of (default the selected one)")
	_ = cmd.RegisterFlagCompletionFunc("context", completeContexts)
	return cmd
}

func whoamiCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "whoami", Short: "Ask the cluster who you are, and which role you have", Args: cobra.NoArgs,
		Example: "  countersign whoami\n  countersign whoami --context prod -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.callRoles(cmd, func(ctx context.Context, c adminv1.RolesClient) error {
				me, err := c.WhoAmI(ctx, &adminv1.WhoAmIRequest{})
				if err != nil {
					return err
				}
				rows := [][]string{{"name", me.Name}, {"role", me.Role}}
				if b := me.Binding; b != nil {
					rows = append(rows,
						[]string{"binding", fmt.Sprintf("%s (%s at %s)", b.Name, boundTo(b), b.Provider)})
				}
				if me.ExpiresAt != nil {
					rows = append(rows, []string{"expires", me.ExpiresAt.AsTime().Format(time.RFC3339)})
				}
				name, _ := a.target.ContextName() // connecting has reported its error
				rows = append(rows, []string{"context", orDash(name)}, []string{"trust domain", me.TrustDomain},
					[]string{"member", me.MemberId})
				return a.out.Print(cmd.OutOrStdout(), me, func() cli.Table {
					return cli.Table{Names: []string{me.Name}, Rows: rows, Labels: true}
				})
			})
		},
	}
	a.flags(cmd)
	return cmd
}
