module example.com/leasehold/clients/go

go 1.24
