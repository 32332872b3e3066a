module litefs-django/build

go 1.27

// LiteFS's own go.mod names this version, and its tests run with that behavior of Go's libraries.
godebug default=go1.21

require github.com/superfly/litefs v0.5.14
