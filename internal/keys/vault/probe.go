package vault

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"time"

	"countersign.io/countersign/internal/task/probe"
)

// ErrLimited is what a probe gets instead of a token that it would use up. Every request with a token spends one use.
var ErrLimited = errors.New("the Vault token has a limited number of uses, so only a real use tests it")

// CheckCredentialFile reads the token or the secret ID as a login would. A pod's token exists only in the pod.
func (c Config) CheckCredentialFile() (err error) {
	switch {
	case c.AppRole != nil:
		_, err = readSecret(c.AppRole.SecretIDFile, true)
	case c.TokenFile != "":
		_, err = readSecret(c.TokenFile, true)
	}
	return err
}

// doForProbe also tests what the token in memory would hide. The next start needs the credential's file, and Vault may
// be down or sealed while a limited token is being spared.
func (c *Client) doForProbe(ctx context.Context, method, path string, in, out any) error {
	if err := c.cfg.CheckCredentialFile(); err != nil {
		return fmt.Errorf("%w: %w", ErrLogin, err)
	}

	result := c.do(ctx, method, path, in, out)
	if !errors.Is(result, ErrLimited) {
		return result
	}

	// This path needs no token. Unlike sys/health, it does not answer with an error on a standby server.
	err := c.call(ctx, http.MethodGet, "sys/internal/ui/mounts", "", nil, &answer{})
	if errors.Is(err, ErrUnavailable) {
		return fmt.Errorf("asking Vault at %s: %w", c, err)
	}
	return result
}

// MayUpdate asks whether the client's token is valid and may write to a path of the engine at mount. It does not call
// that path. The error is marked probe.NotVerified if the token is valid, but may not ask for its capabilities.
func (c *Client) MayUpdate(ctx context.Context, mount, path string) error {
	if err := c.mayUpdate(ctx, mount, mount+"/"+path); err != nil {
		return fmt.Errorf("asking Vault at %s: %w", c, err)
	}
	return nil
}

func (c *Client) mayUpdate(ctx context.Context, mount, path string) error {
	if c.cfg.TokenFile != "" { // a token that is only in memory would be lost at the next start
		token, err := readSecret(c.cfg.TokenFile, true)
		if err != nil {
			return fmt.Errorf("reading the token: %w", err)
		}
		if err := c.checkUnlimited(ctx, token); err != nil {
			return err
		}
		return c.askCapabilities(ctx, token, mount, path)
	}
	if err := c.cfg.CheckCredentialFile(); err != nil {
		return fmt.Errorf("reading the secret ID: %w", err)
	}

	token, err := c.login(ctx, "")
	if err != nil {
		return err
	}
	denial := c.askCapabilities(ctx, token, mount, path)
	if !errors.Is(denial, ErrDenied) {
		return denial
	}
	fresh, err := c.login(ctx, token) // as a real call would
	if err != nil {
		return err
	}
	if fresh == token {
		return denial
	}
	if err = c.askCapabilities(ctx, fresh, mount, path); !errors.Is(err, ErrDenied) {
		c.ResumeLogins(ctx)
	}
	return err
}

// checkUnlimited returns ErrLimited if the token from TokenFile has a limited number of uses.
func (c *Client) checkUnlimited(ctx context.Context, token string) error {
	if err := c.acquire(ctx); err != nil {
		return err
	}
	defer c.unlock()

	if token != c.token.token {
		if err := c.trySuccessor(ctx, c.cfg.Now()); err != nil {
			return err
		}
	}
	if token == c.token.token && c.token.limited {
		return probe.NotVerified.On(ErrLimited)
	}
	return nil
}

// ReadPublic is Do for a path that Vault serves to anyone. A probe can read it even if it must not use the token.
func (c *Client) ReadPublic(ctx context.Context, path string, out any) error {
	if err := c.do(ctx, http.MethodGet, path, nil, out); !errors.Is(err, ErrLimited) {
		return err
	}
	if err := c.call(ctx, http.MethodGet, path, "", nil, &answer{Data: out}); err != nil {
		return fmt.Errorf("asking Vault at %s: GET %s: %w", c, path, err)
	}
	return nil
}

func (c *Client) askCapabilities(ctx context.Context, token, mount, path string) error {
	var granted struct {
		Capabilities []string `json:"capabilities"`
	}
	err := c.call(ctx, http.MethodPost, "sys/capabilities-self", token, map[string][]string{"paths": {path}},
		&answer{Data: &granted})
	switch {
	case errors.Is(err, ErrDenied), errors.Is(err, ErrNotFound):
	case err != nil:
		return err
	case slices.Contains(granted.Capabilities, "update"), slices.Contains(granted.Capabilities, "root"):
		return nil
	default:
		return fmt.Errorf("%w: the token's policies do not allow \"update\" on %s. Add that capability",
			ErrDenied, path)
	}
	// Vault answers an invalid token as it answers one without the default policy. The path that its own command line
	// uses to look up a mount tells them apart, because it is open to every valid token with any right on that mount.
	err = c.call(ctx, http.MethodGet, "sys/internal/ui/mounts/"+mount, token, nil, &answer{})
	switch {
	case errors.Is(err, ErrDenied):
		return probe.Certain.On(fmt.Errorf("%w: the token has expired, was revoked, or has no access to %s. "+
			"Replace the token, or correct its policies", ErrDenied, mount))
	case errors.Is(err, ErrUnavailable):
		return err
	}
	return probe.NotVerified.Because("the token may not ask for its own capabilities (sys/capabilities-self)")
}

// unlockAdvice goes with every rejected secret ID, because the other members' failed logins count towards the lock too,
// and Vault's answer does not mention a lock.
const unlockAdvice = "Write a valid secret ID to secret_id_file. If \"vault read sys/locked-users\" lists the role, " +
	"first unlock it with \"vault write -f sys/locked-users/MOUNT_ACCESSOR/unlock/ROLE_ID\". To avoid a lockout, " +
	"the next test waits for an hour, or until you write that file"

// SecretIDRejected reports whether an error comes from a login that counts towards locking the AppRole.
func SecretIDRejected(err error) bool {
	return errors.Is(err, ErrLogin) && errors.Is(err, probe.Certain)
}

// rejectedLogin is the last login that the server rejected.
type rejectedLogin struct {
	err          error
	at, modified time.Time // of the login, and of the secret ID's file
}

// secretIDWritten returns when the secret ID's file was last written, or the zero time.
func (c *Client) secretIDWritten() time.Time {
	file, err := os.Stat(c.cfg.AppRole.SecretIDFile)
	if err != nil {
		return time.Time{}
	}
	return file.ModTime()
}

// secretIDReplaced reports whether the file of a rejected secret ID has been written since. The caller holds the lock.
func (c *Client) secretIDReplaced() bool {
	return c.rejected.err != nil && !c.rejected.modified.Equal(c.secretIDWritten())
}

// recentRejection returns an error while only real calls may repeat the secret ID. The caller holds the lock.
func (c *Client) recentRejection(now time.Time) error {
	if c.rejected.err == nil || c.secretIDReplaced() || now.Sub(c.rejected.at) >= probe.RejectionPause {
		return nil
	}
	return c.rejected.err
}
