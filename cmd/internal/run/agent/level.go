package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/network/peercred"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/loglevel"
)

// The operator changes the agent's log level through a socket in state_dir. That folder is private, and whoever can
// open it can read every workload's key already. A connection carries one JSON request and one JSON answer.

const (
	levelSocket  = "admin.sock"
	levelTimeout = 5 * time.Second
	maxLevelText = 1 << 10
)

type levelRequest struct {
	Level string        `json:"level"` // empty: only ask
	For   time.Duration `json:"for"`
}

type levelAnswer struct {
	State loglevel.State `json:"state"`
	Error string         `json:"error,omitempty"`
}

// listenForLevel opens the socket, in place of one that a dead agent has left.
func listenForLevel(stateDir string) (*net.UnixListener, error) {
	path := filepath.Join(stateDir, levelSocket)
	if c, err := net.DialTimeout("unix", path, levelTimeout); err == nil {
		return nil, errors.Join(fmt.Errorf("another agent serves %s", path), c.Close())
	}
	_ = os.Remove(path) // if it stays, listening fails
	l, err := net.ListenUnix("unix", &net.UnixAddr{Net: "unix", Name: path})
	if err != nil {
		return nil, err
	}
	if err := durable.ChmodSocket(path, 0o600); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// serveLevel answers one operator at a time until ctx ends. No failure here may stop the agent.
func serveLevel(ctx context.Context, l *net.UnixListener, level *loglevel.Switch, self int) {
	defer l.Close()
	defer context.AfterFunc(ctx, func() { l.Close() })()
	for {
		c, err := l.AcceptUnix()
		if err != nil { // out of descriptors, or closed
			if !retry.Sleep(ctx, time.Second) {
				return
			}
			continue
		}
		stop := context.AfterFunc(ctx, func() { c.Close() })
		_ = c.SetDeadline(time.Now().Add(levelTimeout))
		var answer levelAnswer
		if answer.State, err = answerLevel(c, level, self); err != nil {
			answer.Error = err.Error()
		}
		_ = json.NewEncoder(c).Encode(answer) // the operator has gone
		stop()
		c.Close()
	}
}

func answerLevel(c *net.UnixConn, level *loglevel.Switch, self int) (loglevel.State, error) {
	var req levelRequest
	if json.NewDecoder(io.LimitReader(c, maxLevelText)).Decode(&req) != nil {
		return loglevel.State{}, errors.New("malformed request. This socket only serves \"countersign-agent " +
			"log-level\"")
	}
	cred, err := peercred.Of(c)
	if err != nil {
		return loglevel.State{}, err
	}
	uid := int(cred.Uid)
	if !isOperator(uid, self) { // in case somebody has opened up the folder and the socket
		return loglevel.State{}, fmt.Errorf("uid %d is neither root nor the agent's user, so it may not read or "+
			"change the log level", uid)
	}
	if req.Level == "" {
		return level.State(), nil
	}
	return level.Set(req.Level, req.For, fmt.Sprint("uid ", uid))
}

func isOperator(uid, self int) bool { return uid == 0 || uid == self }

// AskLevel returns the log level of the agent that uses stateDir. Unless level is empty, it first sets it for a time.
func AskLevel(ctx context.Context, stateDir, level string, d time.Duration) (loglevel.State, error) {
	if stateDir == "none" {
		return loglevel.State{}, fmt.Errorf("%w: cannot read or change the log level of a running agent whose "+
			"state_dir is none. Set log.level and restart the agent",
			identity.ErrPrecondition)
	}
	path := filepath.Join(stateDir, levelSocket)
	c, err := (&net.Dialer{Timeout: levelTimeout}).DialContext(ctx, "unix", path)
	if errors.Is(err, os.ErrPermission) {
		return loglevel.State{}, fmt.Errorf("%w: cannot open %s. Run this command as root or as the agent's user",
			identity.ErrDenied, path)
	}
	if err != nil {
		return loglevel.State{}, fmt.Errorf("%w: no agent answers (%v). Check that the agent is running with this "+
			"configuration file",
			identity.ErrUnavailable, err)
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(2 * levelTimeout))
	var answer levelAnswer
	if err = json.NewEncoder(c).Encode(levelRequest{level, d}); err == nil {
		err = json.NewDecoder(io.LimitReader(c, maxLevelText)).Decode(&answer)
	}
	if err != nil {
		return loglevel.State{}, fmt.Errorf("%w: asking the agent at %s: %v", identity.ErrUnavailable, path, err)
	}
	if answer.Error != "" {
		return loglevel.State{}, fmt.Errorf("%w: the agent rejected the request: %s", identity.ErrDenied, answer.Error)
	}
	return answer.State, nil
}
