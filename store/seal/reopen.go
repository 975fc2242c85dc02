package seal

import (
	"context"
	"io"
)

// reopeningKEK is a key in a cloud that gets a new client after any failure, because a client reads its credentials
// only once. Each call has its client to itself, so no client is closed while it is in use.
type reopeningKEK struct {
	uri, name string
	open      func(ctx context.Context, name string) (KEK, error)
	idle      chan KEK // holds at most one client, whose last call succeeded
}

// openReopening opens the first client. name is the key's URI without its scheme.
func openReopening(ctx context.Context, name string, open func(context.Context, string) (KEK, error)) (KEK, error) {
	client, err := open(ctx, name)
	if err != nil {
		return nil, err
	}

	k := &reopeningKEK{uri: client.URI(), name: name, open: open, idle: make(chan KEK, 1)}
	k.idle <- client
	return k, nil
}

// URI names the key.
func (k *reopeningKEK) URI() string { return k.uri }

// Wrap implements KEK.
func (k *reopeningKEK) Wrap(ctx context.Context, plaintext, ad []byte) ([]byte, error) {
	return k.use(ctx, func(client KEK) ([]byte, error) { return client.Wrap(ctx, plaintext, ad) })
}

// Unwrap implements KEK.
func (k *reopeningKEK) Unwrap(ctx context.Context, ciphertext, ad []byte) ([]byte, error) {
	return k.use(ctx, func(client KEK) ([]byte, error) { return client.Unwrap(ctx, ciphertext, ad) })
}

func (k *reopeningKEK) use(ctx context.Context, call func(KEK) ([]byte, error)) (out []byte, err error) {
	var client KEK
	select {
	case client = <-k.idle:
	default:
		if client, err = k.open(ctx, k.name); err != nil {
			return nil, serviceError(err)
		}
	}

	if out, err = call(client); err != nil {
		closeClient(client)
		return nil, err
	}

	select {
	case k.idle <- client:
	default:
		closeClient(client)
	}
	return out, nil
}

// Close releases the client's connection.
func (k *reopeningKEK) Close() error {
	select {
	case client := <-k.idle:
		closeClient(client)
	default:
	}
	return nil
}

func closeClient(client KEK) {
	if c, ok := client.(io.Closer); ok {
		_ = c.Close() // closing cannot lose data
	}
}
