package setup

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"syscall"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

func readToken(path string, stdin io.Reader) (raw []byte, err error) {
	if path == "-" {
		raw, err = io.ReadAll(io.LimitReader(stdin, maxTokenFile))
	} else if _, mistake := node.ParseToken(path); mistake == nil {
		return nil, fmt.Errorf("%w: --token-file takes a file name, or - for standard input, and not the token itself",
			identity.ErrInvalid)
	} else {
		raw, err = input.ReadFile(path, maxTokenFile)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: reading --token-file: %w", identity.ErrInvalid, err)
	}
	return raw, nil
}

// checkedToken returns the token as its file should hold it.
func (a *Answers) checkedToken(raw []byte) ([]byte, error) {
	text, err := textfile.Decode(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: reading the join token: %w", identity.ErrInvalid, err)
	}
	text = bytes.TrimSpace(text)
	t, err := node.ParseToken(string(text))
	if err != nil {
		return nil, err
	}
	if t.Purpose != a.purpose() {
		return nil, fmt.Errorf("%w: the join token was created with --%s, which does not match this machine's role "+
			"(member or agent). To create the right token, run this on a member: `countersign token create --%s`",
			identity.ErrInvalid, t.Purpose, a.purpose())
	}
	return append(bytes.Clone(text), '\n'), nil
}

// memberToken returns the token of a member that joins: the new one, or else the stored one. It returns the zero Token
// if there is none.
func (a *Answers) memberToken() (node.Token, error) {
	if a.Role != RoleJoin {
		return node.Token{}, nil
	}
	raw := a.token
	if !a.hasToken {
		raw, _ = readToken(a.found.tokenFile, nil) // a member that has joined may have none
	}
	text, err := a.checkedToken(raw)
	if err != nil && a.hasToken {
		return node.Token{}, err
	}
	t, _ := node.ParseToken(string(text))
	return t, nil
}

// storeToken writes the token's file. Only Ensure and ReplaceToken replace another token.
func (a *Answers) storeToken(out io.Writer) error {
	path, mayReplace := a.found.tokenFile, a.Ensure || a.ReplaceToken
	info, err := os.Lstat(path)
	present := err == nil
	special := present && !info.Mode().IsRegular()
	if mayReplace && (special || durable.IsStdin(path) || !filepath.IsAbs(path)) {
		return a.contradiction(fmt.Sprintf("join_token_file is %q, but init needs the absolute path of a regular file",
			path))
	}
	owner, err := a.tokenOwner()
	if err != nil {
		return err
	}

	if present {
		old, _ := input.ReadFile(path, maxTokenFile) // what cannot be read is not the same
		if bytes.Equal(old, a.token) && info.Mode() == 0o600 && ownerOf(info) == owner {
			return nil
		}
		old, _ = a.checkedToken(old)
		if !mayReplace && !bytes.Equal(old, a.token) {
			return a.refuseOverwrite(path)
		}
	}

	if err := durable.WriteFile(path, a.token, 0o600); err != nil {
		return err
	}
	if err := os.Lchown(path, owner, -1); err != nil {
		return fmt.Errorf("changing the owner of the token file to uid %d: %w", owner, err)
	}
	a.result.Changed = true
	fmt.Fprintln(out, "Wrote", path)
	return nil
}

// tokenOwner returns the user ID of the service. A service that is set up already may run as another user than the
// package's, which its files show. A token of root's shows nothing, because an interrupted init leaves one.
func (a *Answers) tokenOwner() (int, error) {
	if os.Geteuid() == 0 && a.found.configured {
		if info, err := os.Lstat(a.found.keyFile); err == nil {
			return ownerOf(info), nil
		}
		if info, err := os.Lstat(a.found.tokenFile); err == nil && ownerOf(info) != 0 {
			return ownerOf(info), nil
		}
	}
	if u := a.packagedUser(); u != nil {
		return strconv.Atoi(u.Uid)
	}
	return os.Geteuid(), nil
}

func ownerOf(info os.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Uid) }
