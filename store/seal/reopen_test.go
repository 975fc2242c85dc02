package seal

import (
	"context"
	"errors"
	"io"
	"testing"
)

// countedClient fails unless it is given a plaintext.
type countedClient struct {
	untriedKEK
	closed *int
}

func (countedClient) Wrap(_ context.Context, plaintext, _ []byte) ([]byte, error) {
	if plaintext == nil {
		return nil, ErrAway
	}
	return plaintext, nil
}

func (c countedClient) Close() error {
	*c.closed++
	return nil
}

func TestCloudClientIsReplacedOnlyAfterAFailure(t *testing.T) {
	var opened, closed int
	k, err := openReopening(t.Context(), "key", func(context.Context, string) (KEK, error) {
		opened++
		return countedClient{closed: &closed}, nil
	})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := k.Wrap(t.Context(), nil, nil); !errors.Is(err, ErrAway) || closed != 1 {
		t.Errorf("got %v and %d closed clients, want the failure to close one", err, closed)
	}
	for range 2 {
		if _, err := k.Wrap(t.Context(), []byte("keys"), nil); err != nil || opened != 2 {
			t.Errorf("got %v after opening %d clients, want a success with the second", err, opened)
		}
	}
	if err := k.(io.Closer).Close(); err != nil || closed != opened {
		t.Errorf("closed %d of %d clients: %v", closed, opened, err)
	}
}
