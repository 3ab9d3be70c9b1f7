"""The small capabilities that `cluster/defaults` plugs into every cluster. They do not import each other.

rebalancing   moves grains to members with less load
eviction      deactivates idle grains before their number makes a member fail
versioning    keeps calls working while members run different versions of a grain class
django        threads and database connections for the turns that use Django's ORM
"""
